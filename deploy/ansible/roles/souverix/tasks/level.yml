# Joins the hosts of the domains at depth `souverix_depth`. A waiting domain's first host joins as its controller, and
# every other host joins as a replica. Replicas join before the next level, so that children learn all their addresses.
- name: Choose how the host joins
  ansible.builtin.set_fact:
    souverix_join_as: >-
      {%- if souverix_declaration.path | default([]) | length != souverix_depth or not souverix_is_controller -%}
      {%- elif not souverix_joins -%} member
      {%- elif 'child.token' in souverix_found -%} child
      {%- elif souverix_declaration.authority.record.awaitsController | default(false)
          and inventory_hostname == souverix_replica_hosts | select('in', ansible_play_hosts) | first -%} child
      {%- else -%} replica
      {%- endif -%}
  vars:
    souverix_declaration: "{{ souverix_domains[souverix_domain] | default({}) }}"

- name: Join as a child controller
  ansible.builtin.include_tasks: join.yml
  vars:
    souverix_kind: child
    souverix_token_arguments: ["{{ souverix_domains[souverix_domain].parent }}", --child, "{{ souverix_domain }}"]
    souverix_join_command: "{{ ['souverix-controller', 'join', '--host', souverix_address] + souverix_controller_options }}"
  when: souverix_join_as == 'child'

# The controller is unavailable during this step. It restarts even if the migration fails.
- name: Move the log to an etcd cluster that replicas can share
  ansible.builtin.shell:
    cmd: |
      set -e
      if grep -Eq '^(member_address|endpoints) *=' {{ souverix_config }}; then exit; fi
      systemctl stop {{ souverix_unit }}
      trap 'systemctl start {{ souverix_unit }} && {{ souverix_wait_ready }}' EXIT
      souverix-controller move-log --config {{ souverix_config }} --member-port 7445
  register: souverix_moved_log
  changed_when: souverix_moved_log.stdout | length > 0
  when: >-
    souverix_join_as in ['child', 'member']
    and 'replica' in souverix_replica_hosts | map('extract', hostvars) | map(attribute='souverix_join_as', default='')

- name: Join as a replica
  ansible.builtin.include_tasks: join.yml
  vars:
    souverix_kind: replica
    souverix_token_arguments: ["{{ souverix_domain }}", --replica, "{{ souverix_replica }}"]
    souverix_join_command: "{{ ['souverix-controller', 'join', '--host', souverix_address] + souverix_controller_options }}"
  when: souverix_join_as == 'replica'
