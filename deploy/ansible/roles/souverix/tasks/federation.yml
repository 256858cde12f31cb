# A run that is limited to some sites must not change the whole federation, so only a run with a root host applies.
- name: Apply the federation's directory
  ansible.builtin.command:
    argv: >-
      {{ souverix_ctl + ['--output', 'json'] + (['diff'] if ansible_check_mode else ['apply', '--yes'])
         + ['--file', souverix_federation_dir] }}
  delegate_to: localhost
  become: false
  when: souverix_is_root and inventory_hostname == souverix_replica_hosts | select('in', ansible_play_hosts) | first
  register: souverix_applied
  # `diff` exits with code 9 if there are changes, and with code 11 if a rollout is paused.
  failed_when: souverix_applied.rc not in ([0, 9, 11] if ansible_check_mode else [0])
  changed_when: souverix_applied.rc in [0, 9] and (souverix_applied.stdout | from_json).changes | length > 0
  check_mode: false
  any_errors_fatal: true

- name: Decide whether the host's controller must join
  ansible.builtin.set_fact:
    souverix_joins: >-
      {{ souverix_is_controller and not souverix_creates_federation | default(false)
         and ('controller' not in souverix_found or ['child.token', 'replica.token'] | intersect(souverix_found) | length > 0) }}

# Hosts that have joined can be upgraded and configured even while the root controller is unreachable.
- name: Read the domain tree
  ansible.builtin.command:
    argv: "{{ souverix_ctl + ['--output', 'json', 'get', 'domains'] }}"
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]
  when: ansible_play_hosts | map('extract', hostvars, 'souverix_joins') is any
  register: souverix_domain_list
  changed_when: false
  check_mode: false

- name: Index the domains
  ansible.builtin.set_fact:
    souverix_domains: "{{ dict(souverix_list | map(attribute='id') | zip(souverix_list)) }}"
  vars:
    souverix_list: "{{ (souverix_domain_list.stdout | from_json).domains if souverix_domain_list is not skipped else [] }}"
  run_once: true # noqa: run-once[task]

- name: Check that the domain is declared with a controller
  ansible.builtin.assert:
    that: souverix_record.awaitsController | default(false) or souverix_record.controller | default('') | length > 0
    quiet: true
    fail_msg: >-
      The federation has no domain {{ souverix_domain }} with a `controller` block. Declare it in
      {{ souverix_federation_dir }}, and include a root host in the run.
  vars:
    souverix_record: "{{ souverix_domains[souverix_domain].authority.record | default({}) }}"
  when: souverix_joins
