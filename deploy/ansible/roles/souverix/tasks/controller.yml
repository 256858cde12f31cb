- name: Schedule a controller restart if the proxy changed
  ansible.builtin.debug:
    msg: /etc/souverix/proxy.env has changed
  changed_when: true
  when: souverix_proxy_file is changed # noqa: no-handler
  notify: Restart the controller

- name: Create the CA directory
  ansible.builtin.file:
    path: /etc/souverix/ca
    state: directory
    owner: souverix
    group: souverix
    mode: "0700"

# This also copies other files that the configuration refers to, such as webhook secrets.
- name: Copy the region's keys
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /etc/souverix/{{ item | relpath(souverix_directory) }}
    owner: souverix
    group: souverix
    mode: "0600"
  vars:
    souverix_directory: "{{ souverix_fleet }}/{{ souverix_domain }}"
  loop: "{{ query('ansible.builtin.fileglob', souverix_directory ~ '/*', souverix_directory ~ '/ca/*') | reject('match', '.*[.]toml$') }}"
  notify: Restart the controller

- name: Create the TLS directory
  ansible.builtin.file:
    path: /etc/souverix/tls
    state: directory
    owner: souverix
    group: souverix
    mode: "0700"

# Needed only once, because the controller renews its own certificate.
- name: Issue the controller certificate
  ansible.builtin.command:
    cmd: >-
      runuser -u souverix -- souverixctl pki issue controller {{ souverix_domain }}-control
      --ca-dir /etc/souverix/ca --ip {{ souverix_address }} --out /etc/souverix/tls
    creates: /etc/souverix/tls/identity.pem

- name: Configure the controller
  ansible.builtin.template:
    src: controller.toml.j2
    dest: /etc/souverix/{{ souverix_domain }}.toml
    mode: "0644"
    validate: souverix-controller check --config %s
  notify: Restart the controller

- name: Start existing replicas
  ansible.builtin.systemd:
    name: souverix-controller@{{ souverix_domain }}
    state: started
  when: inventory_hostname in souverix_started_hosts

- name: Seed new replicas
  ansible.builtin.import_tasks: seed_replica.yml
  when: souverix_started_hosts | length > 0 and inventory_hostname not in souverix_started_hosts

# Flush handlers first, so that a new controller is not restarted right after it starts.
- name: Restart changed controllers
  ansible.builtin.meta: flush_handlers

- name: Start the controller
  ansible.builtin.systemd:
    name: souverix-controller@{{ souverix_domain }}
    enabled: true
    state: started

- name: Wait for the controller to become ready
  ansible.builtin.command:
    cmd: "{{ souverix_wait_ready }}"
  changed_when: false
