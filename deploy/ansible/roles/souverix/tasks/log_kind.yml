# A single replica stores its event log in SQLite, and multiple replicas use etcd. The log can be migrated only from
# SQLite to etcd. Any other change would start an empty log, and the region would lose its nodes, role bindings and
# revocations. New hosts cannot detect this, so all controller hosts are checked, even those excluded by --limit.
- name: Look for the logs that the controllers have now
  ansible.builtin.shell:
    cmd: |
      test -e {{ souverix_data_dir }}/log.sqlite && echo sqlite
      test -e {{ souverix_data_dir }}/witness.json && echo started
      grep -qs '"authority":' {{ souverix_data_dir }}/keys/shared.json && echo rotated
      test -e /etc/souverix/{{ souverix_domain }}.toml || exit 1
      grep -Eq '^[^#]*\bkind\s*=\s*.sqlite' /etc/souverix/{{ souverix_domain }}.toml || echo etcd
  delegate_to: "{{ item }}"
  loop: "{{ groups.souverix_controllers }}"
  register: souverix_present
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Refuse to go back to SQLite
  ansible.builtin.assert:
    that: not souverix_wants_sqlite or souverix_changing | length == 0
    quiet: true
    fail_msg: >-
      log.kind would change to sqlite on {{ souverix_changing | join(', ') }}, and the region would begin again with an
      empty log. No host was changed. Keep several controllers, and log.kind as it was.
  any_errors_fatal: true
  vars:
    souverix_wants_sqlite: >-
      {{ not souverix_has_etcd and lookup('ansible.builtin.file', souverix_settings) is search(souverix_sqlite) }}
    souverix_changing: "{{ souverix_answers | selectattr('stdout', 'search', 'etcd') | map(attribute='item') | list }}"

- name: Refuse to leave a log in SQLite behind
  ansible.builtin.assert:
    that: >-
      souverix_sqlite_hosts | length == 0 or
      (souverix_has_etcd and souverix_sqlite_hosts == groups.souverix_controllers[:1] and
       souverix_sqlite_hosts[0] in ansible_play_hosts) or
      (not souverix_has_etcd and lookup('ansible.builtin.file', souverix_settings) is search(souverix_sqlite))
    quiet: true
    fail_msg: >-
      {{ souverix_sqlite_hosts | join(', ') }} has the log of the region in SQLite. No host was changed. It moves to etcd
      only if there are several controllers, and this host is the first of them and part of the run.
  any_errors_fatal: true

# The role has only the original CA. After a CA rotation, the active CA exists only in the controllers' key store.
- name: Refuse to give a new controller an authority that was replaced
  ansible.builtin.assert:
    that: souverix_rotated | length == 0 or souverix_new | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_rotated | join(', ') }} no longer uses the authority in {{ souverix_fleet }}, so the role cannot issue a
      certificate for {{ souverix_new | join(', ') }}. No host was changed. Take the new controllers out of the
      inventory, and let them join with a token (docs/deploy/high-availability.md).
  any_errors_fatal: true
  vars:
    souverix_rotated: "{{ souverix_answers | selectattr('stdout', 'search', 'rotated') | map(attribute='item') | list }}"
    souverix_new: "{{ groups.souverix_controllers | intersect(ansible_play_hosts) | difference(souverix_started_hosts) }}"

- name: Refuse to begin a log while a controller may have one
  ansible.builtin.assert:
    that: souverix_answers | selectattr('rc', 'eq', 0) | list | length > 0 or souverix_silent | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_silent | join(', ') }} cannot be reached, and may have the log of the region. No host was changed.
      Run the playbook again when it answers.
  any_errors_fatal: true
  vars:
    souverix_silent: "{{ souverix_present.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
