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

- name: Check whether this host is already an etcd member
  ansible.builtin.stat:
    path: /var/lib/etcd/souverix/member
  register: souverix_etcd_member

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

- name: Configure etcd to restart on failure
  ansible.builtin.copy:
    content: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      Restart=on-failure
      RestartSec=2
    dest: /etc/systemd/system/etcd.service.d/restart.conf
    mode: "0644"
  register: souverix_etcd_unit

- name: Reload systemd # noqa: no-handler
  ansible.builtin.systemd:
    daemon_reload: true
  when: souverix_etcd_unit.changed

# Start all members concurrently, because a new member waits for a quorum.
- name: Start new members
  ansible.builtin.systemd:
    name: etcd
    enabled: true
    state: restarted
    no_block: true
  when: not souverix_etcd_member.stat.exists

- name: Restart changed members
  ansible.builtin.meta: flush_handlers
