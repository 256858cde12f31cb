- name: Configure the controller
  ansible.builtin.blockinfile:
    path: "{{ souverix_config }}"
    block: "{{ souverix_controller_settings }}"
    validate: souverix-controller check --config %s
  when: not (ansible_check_mode and souverix_joins)
  notify: Restart the controller

- name: Start the controller
  ansible.builtin.systemd:
    name: "{{ souverix_unit }}"
    enabled: true
    state: started
  when: not (ansible_check_mode and souverix_joins)

- name: Restart changed controllers
  ansible.builtin.meta: flush_handlers

- name: Wait for the controller to become ready
  ansible.builtin.command:
    cmd: "{{ souverix_wait_ready }}"
  changed_when: false

# With every replica's address, the context keeps working when the first host fails.
- name: Add the root's new replicas to the context
  when: souverix_is_root and souverix_joins and not ansible_check_mode
  delegate_to: localhost
  become: false
  throttle: 1
  block:
    - name: List the root's replicas
      ansible.builtin.command:
        argv: "{{ souverix_ctl + ['--output', 'json', 'get', 'replicas'] }}"
      register: souverix_root_replicas
      changed_when: false

    - name: Update the context
      ansible.builtin.command:
        argv: >-
          {{ ['souverixctl', 'config', 'set-context', souverix_context, '--server',
              (souverix_root_replicas.stdout | from_json).replicas | map(attribute='address') | join(',')] }}
      changed_when: true
