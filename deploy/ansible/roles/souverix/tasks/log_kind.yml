# A single replica stores its event log in SQLite, and multiple replicas use etcd. The log can be migrated only from
# SQLite to etcd. Any other change would start an empty log, and the region would lose its nodes, role bindings and
# revocations. New hosts cannot detect this, so all controller hosts are checked, even those excluded by --limit.
- name: Detect existing event logs
  ansible.builtin.shell:
    cmd: |
      test -e {{ souverix_data_dir }}/log.sqlite && echo sqlite
      test -e {{ souverix_data_dir }}/last_seen_head.json && echo started
      grep -qs '"authority":' {{ souverix_data_dir }}/keys/shared.json && echo rotated
      test -e /etc/souverix/{{ souverix_domain }}.toml || exit 1
      grep -Eq '^[^#]*\bkind\s*=\s*.sqlite' /etc/souverix/{{ souverix_domain }}.toml || echo etcd
  delegate_to: "{{ item }}"
  loop: "{{ groups.souverix_controllers }}"
  register: souverix_log_probe
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Prevent a switch from etcd to SQLite
  ansible.builtin.assert:
    that: not souverix_wants_sqlite or souverix_changing | length == 0
    quiet: true
    fail_msg: >-
      log.kind would change to sqlite on {{ souverix_changing | join(', ') }}, and the region would start over with an
      empty event log. No host was changed. Keep multiple controller hosts, and do not change log.kind.
  any_errors_fatal: true
  vars:
    souverix_wants_sqlite: >-
      {{ not souverix_has_etcd and lookup('ansible.builtin.file', souverix_settings) is search(souverix_sqlite) }}
    souverix_changing: "{{ souverix_probe_results | selectattr('stdout', 'search', 'etcd') | map(attribute='item') | list }}"

- name: Prevent the loss of an existing SQLite event log
  ansible.builtin.assert:
    that: >-
      souverix_sqlite_hosts | length == 0 or
      (souverix_has_etcd and souverix_sqlite_hosts == groups.souverix_controllers[:1] and
       souverix_sqlite_hosts[0] in ansible_play_hosts) or
      (not souverix_has_etcd and lookup('ansible.builtin.file', souverix_settings) is search(souverix_sqlite))
    quiet: true
    fail_msg: >-
      {{ souverix_sqlite_hosts | join(', ') }} stores the region's event log in SQLite. No host was changed. To migrate
      the log to etcd, list multiple controller hosts with this host first, and include it in the run.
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
    that: souverix_probe_results | selectattr('rc', 'eq', 0) | list | length > 0 or souverix_unreachable | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_unreachable | join(', ') }} cannot be reached, and may store the region's event log. No host was changed.
      Rerun the playbook when the host is reachable.
  any_errors_fatal: true
  vars:
    souverix_unreachable: "{{ souverix_log_probe.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
