- name: Tell the other hosts the address of this one
  ansible.builtin.set_fact:
    souverix_address: "{{ souverix_address }}"

- name: Make the keys and settings of the region
  ansible.builtin.import_tasks: setup.yml
  run_once: true # noqa: run-once[task]
  delegate_to: localhost
  become: false

- name: Keep the log of the region
  ansible.builtin.import_tasks: log_kind.yml
  when: souverix_is_controller

# Register only before the first start, so that later runs succeed even if the parent is unreachable.
- name: Register a new region
  ansible.builtin.import_tasks: register.yml
  when: souverix_is_controller and souverix_parent | length > 0 and souverix_started_hosts | length == 0

- name: Install the packages of each host
  ansible.builtin.import_tasks: packages.yml

- name: Set up the proxy
  ansible.builtin.import_tasks: proxy.yml
  when: souverix_https_proxy | length > 0

- name: Set up an etcd of several members
  ansible.builtin.import_tasks: etcd.yml
  when: souverix_has_etcd

- name: Set up the controllers
  ansible.builtin.import_tasks: controller.yml
  when: souverix_is_controller

- name: Set up the agents
  ansible.builtin.import_tasks: node.yml
  when: souverix_is_node
