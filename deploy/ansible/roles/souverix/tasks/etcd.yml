# etcd gets a dedicated CA, because its RBAC is not enabled and any trusted certificate has full access.
- name: Create the local etcd key directory
  ansible.builtin.file:
    path: "{{ souverix_fleet }}/etcd"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]

- name: Create the etcd CA
  ansible.builtin.command:
    cmd: >-
      openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -noenc -days 7300
      -subj /CN=etcd-{{ souverix_domain }} -keyout ca.key -out ca.pem
    chdir: "{{ souverix_fleet }}/etcd"
    creates: "{{ souverix_fleet }}/etcd/ca.pem"
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]

- name: Issue the etcd member certificates
  ansible.builtin.command:
    cmd: >-
      openssl req -x509 -CA ca.pem -CAkey ca.key -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -noenc -days 3650
      -subj /CN={{ inventory_hostname }} -addext subjectAltName=IP:{{ souverix_address }}
      -addext basicConstraints=critical,CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth
      -keyout {{ inventory_hostname }}.key -out {{ inventory_hostname }}.pem
    chdir: "{{ souverix_fleet }}/etcd"
    creates: "{{ souverix_fleet }}/etcd/{{ inventory_hostname }}.pem"
  delegate_to: localhost
  become: false

- name: Create the etcd certificate directory
  ansible.builtin.file:
    path: /etc/etcd
    state: directory
    owner: etcd
    group: souverix
    mode: "0750"

# The controller uses the same files as its etcd client credentials.
- name: Copy the certificates
  ansible.builtin.copy:
    src: "{{ souverix_fleet }}/etcd/{{ item.key }}"
    dest: /etc/etcd/{{ item.value }}
    owner: etcd
    group: souverix
    mode: "0640"
  loop: "{{ {'ca.pem': 'ca.pem', inventory_hostname ~ '.pem': 'member.pem', inventory_hostname ~ '.key': 'member.key'} | dict2items }}"
  loop_control:
    label: "{{ item.value }}"

- name: Configure etcd
  ansible.builtin.template:
    src: etcd.j2
    dest: /etc/default/etcd
    mode: "0644"
  notify: Restart etcd

# Debian's unit does not restart etcd if it fails because the host has no IP address yet.
- name: Create the systemd drop-in directory
  ansible.builtin.file:
    path: /etc/systemd/system/etcd.service.d
    state: directory
    mode: "0755"

- name: Configure the etcd unit
  ansible.builtin.copy:
    content: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      Restart=on-failure
      RestartSec=2
      EnvironmentFile=-{{ souverix_etcd_bootstrap_file }}
    dest: /etc/systemd/system/etcd.service.d/souverix.conf
    mode: "0644"
  register: souverix_etcd_unit

- name: Enable etcd
  ansible.builtin.systemd:
    name: etcd
    enabled: true
    daemon_reload: "{{ souverix_etcd_unit.changed }}"

- name: Create the cluster on the first host
  ansible.builtin.shell:
    cmd: echo ETCD_INITIAL_CLUSTER_STATE=new > {{ souverix_etcd_bootstrap_file }} && systemctl restart etcd
  changed_when: true
  when: souverix_etcd_hosts | length == 0 and inventory_hostname == groups.souverix_controllers[0]

# A host that has etcd data but has never run a controller may still be a learner.
- name: Join the cluster
  ansible.builtin.script:
    cmd: >-
      join-etcd.sh {{ inventory_hostname }} https://{{ souverix_address }}:2380
      {{ souverix_etcd_data_dir }} {{ souverix_etcd_bootstrap_file }}
  environment:
    ETCDCTL_ENDPOINTS: "{{ souverix_peers | map('extract', hostvars, 'souverix_address') | product([':2379']) | map('join') | join(',') }}"
    ETCDCTL_CACERT: /etc/etcd/ca.pem
    ETCDCTL_CERT: /etc/etcd/member.pem
    ETCDCTL_KEY: /etc/etcd/member.key
  vars:
    souverix_peers: "{{ (souverix_etcd_hosts or groups.souverix_controllers[:1]) | difference([inventory_hostname]) }}"
  when: souverix_peers | length > 0 and inventory_hostname not in souverix_etcd_hosts | intersect(souverix_started_hosts)
  # etcd allows one learner at a time.
  throttle: 1

- name: Remove the bootstrap settings
  ansible.builtin.file:
    path: "{{ souverix_etcd_bootstrap_file }}"
    state: absent

- name: Restart changed members
  ansible.builtin.meta: flush_handlers
