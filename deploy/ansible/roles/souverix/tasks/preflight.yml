# A host that started a second etcd cluster would serve an empty event log, without the region's nodes, role bindings
# and revocations. New hosts cannot detect this, so all controller hosts are checked, even those excluded by --limit.
- name: Detect existing event logs
  ansible.builtin.shell:
    cmd: |
      test -d {{ souverix_etcd_data_dir }}/member/wal && echo member
      test -e {{ souverix_data_dir }}/last_seen_head.json && echo started
      grep -qs '"authority":' {{ souverix_data_dir }}/keys/shared.json && echo rotated
  delegate_to: "{{ item }}"
  loop: "{{ groups.souverix_controllers }}"
  register: souverix_log_probe
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Prevent a switch to another log backend
  ansible.builtin.assert:
    that: lookup('ansible.builtin.file', souverix_settings) is search('(?m)^kind = "etcd"')
    quiet: true
    fail_msg: The role supports only etcd. No host was changed. Restore the line kind = "etcd" in {{ souverix_settings }}.
  any_errors_fatal: true

# The role has only the original CA. After a CA rotation, the active CA exists only in the controllers' key store.
- name: Prevent new replicas from using a rotated CA
  ansible.builtin.assert:
    that: souverix_rotated | length == 0 or souverix_new | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_rotated | join(', ') }} no longer uses the CA in {{ souverix_fleet }}, so the role cannot issue a
      certificate for {{ souverix_new | join(', ') }}. No host was changed. Remove the new replicas from the
      inventory, and add them with a join token instead (see docs/deploy/high-availability.md).
  any_errors_fatal: true
  vars:
    souverix_rotated: "{{ souverix_probe_results | selectattr('stdout', 'search', 'rotated') | map(attribute='item') | list }}"
    souverix_new: "{{ groups.souverix_controllers | intersect(ansible_play_hosts) | difference(souverix_started_hosts) }}"

- name: Prevent a new event log while a controller host is unreachable
  ansible.builtin.assert:
    that: souverix_etcd_hosts | length > 0 or souverix_unreachable | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_unreachable | join(', ') }} cannot be reached, and may store the region's event log. No host was changed.
      Rerun the playbook when the host is reachable.
  any_errors_fatal: true
  vars:
    souverix_unreachable: "{{ souverix_log_probe.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
