# A log of another kind begins empty: the region would lose its nodes, roles and revocations. One controller has SQLite,
# and several have etcd. New hosts cannot notice the loss, so all controllers are asked, also those outside of --limit.
- name: Read the settings that the controllers have now
  ansible.builtin.command:
    cmd: cat /etc/souverix/{{ souverix_domain }}.toml
  delegate_to: "{{ item }}"
  loop: "{{ groups.souverix_controllers }}"
  register: souverix_present
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Refuse to change the kind of the log
  ansible.builtin.assert:
    that: souverix_changing | length == 0
    quiet: true
    fail_msg: >-
      log.kind would change to {{ souverix_wants_sqlite | ternary('sqlite', 'etcd') }} on
      {{ souverix_changing | join(', ') }}, and the region would begin again with an empty log. No host was changed.
      Keep the number of controllers (one, or several) and log.kind as they were. This playbook cannot move a log.
  any_errors_fatal: true
  vars:
    souverix_sqlite: "(?m)^[^#\\n]*\\bkind\\s*=\\s*.sqlite"
    souverix_wants_sqlite: >-
      {{ groups.souverix_controllers | length == 1 and
         lookup('ansible.builtin.file', souverix_settings) is search(souverix_sqlite) }}
    souverix_changing: >-
      {{ (souverix_configured | rejectattr('stdout', 'search', souverix_sqlite) if souverix_wants_sqlite
          else souverix_configured | selectattr('stdout', 'search', souverix_sqlite)) | map(attribute='item') | list }}

- name: Refuse to begin a log while a controller may have one
  ansible.builtin.assert:
    that: souverix_configured | length > 0 or souverix_silent | length == 0
    quiet: true
    fail_msg: >-
      {{ souverix_silent | join(', ') }} cannot be reached, and may have the log of the region. No host was changed.
      Run the playbook again when it answers.
  any_errors_fatal: true
  vars:
    souverix_silent: "{{ souverix_present.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
