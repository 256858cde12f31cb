- name: Configure the agent
  ansible.builtin.blockinfile:
    path: /etc/souverix/node.toml
    block: "{{ souverix_node_settings }}"
  when: not (ansible_check_mode and 'node' not in souverix_found)
  notify: Restart the agent

- name: Join as a node
  ansible.builtin.include_tasks: join.yml
  vars:
    souverix_kind: node
    souverix_token_arguments: ["{{ souverix_domain }}", --node, "{{ souverix_node }}"]
    souverix_join_command: [souverix-node, join, --wait, "60"]
  when: "'node' not in souverix_found or 'node.token' in souverix_found"

- name: Start the agent
  ansible.builtin.systemd:
    name: souverix-node
    enabled: true
    state: started
  when: not (ansible_check_mode and 'node' not in souverix_found)

- name: Restart changed agents
  ansible.builtin.meta: flush_handlers

- name: Wait for the agent to connect to its controller
  ansible.builtin.command:
    cmd: souverix-node status --check --state-dir /var/lib/souverix-node
  register: souverix_status
  until: souverix_status.rc == 0
  retries: 30
  delay: 2
  changed_when: false
  when: not ansible_check_mode
