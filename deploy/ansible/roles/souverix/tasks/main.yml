- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Set up the packages
  ansible.builtin.import_tasks: packages.yml

- name: Set up the proxy
  ansible.builtin.import_tasks: proxy.yml
  when: souverix_https_proxy | length > 0

- name: Set up the root controller
  ansible.builtin.import_tasks: root.yml
  when: souverix_is_root

- name: Declare the federation
  ansible.builtin.import_tasks: federation.yml

# Every host includes every level, because Ansible runs includes in order only if all hosts have the same ones.
- name: Join the controllers, parents first
  ansible.builtin.include_tasks: level.yml
  loop: "{{ souverix_domains.values() | map(attribute='path') | map('length') | unique | sort }}"
  loop_control:
    loop_var: souverix_depth

- name: Configure the controllers
  ansible.builtin.import_tasks: controller.yml
  when: souverix_is_controller

- name: Set up the agents
  ansible.builtin.import_tasks: node.yml
  when: souverix_is_node
