- name: Publish this host's address as a fact
  ansible.builtin.set_fact:
    souverix_address: "{{ souverix_address }}"

- name: Generate the region's keys and configuration
  ansible.builtin.import_tasks: setup.yml
  run_once: true # noqa: run-once[task]
  delegate_to: localhost
  become: false

- name: Protect the existing event log
  ansible.builtin.import_tasks: preflight.yml
  when: souverix_is_controller

# Register only before the first start, so that later runs succeed even if the parent is unreachable.
- name: Register a new region
  ansible.builtin.import_tasks: register.yml
  when: souverix_is_controller and souverix_parent | length > 0 and souverix_started_hosts | length == 0

- name: Set up the packages
  ansible.builtin.import_tasks: packages.yml

- name: Set up the proxy
  ansible.builtin.import_tasks: proxy.yml
  when: souverix_https_proxy | length > 0

- name: Set up the etcd cluster
  ansible.builtin.import_tasks: etcd.yml
  when: souverix_is_controller

- name: Set up the controllers
  ansible.builtin.import_tasks: controller.yml
  when: souverix_is_controller

- name: Set up the agents
  ansible.builtin.import_tasks: node.yml
  when: souverix_is_node
