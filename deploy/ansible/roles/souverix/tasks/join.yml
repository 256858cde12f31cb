# Joins the host with a token of its own.
#   souverix_kind             child, replica or node
#   souverix_token_arguments  the arguments of `souverixctl create token`
#   souverix_join_command     the command that takes the token
#
# The token travels only in private files, so no task needs `no_log`, which would hide its errors.
- name: Give the host a token
  when: souverix_kind ~ '.token' not in souverix_found and not ansible_check_mode
  block:
    - name: Create a private directory for the token
      ansible.builtin.tempfile:
        state: directory
      delegate_to: localhost
      become: false
      register: souverix_token_dir

    # The root forwards the request, which fails until a controller that has just started has connected to its parent.
    - name: Create the token
      ansible.builtin.command:
        argv: >-
          {{ souverix_ctl + ['create', 'token'] + souverix_token_arguments
             + ['--valid-for', '1h', '--out', souverix_token_dir.path ~ '/token'] }}
      delegate_to: localhost
      become: false
      register: souverix_token
      until: souverix_token.rc == 0 or souverix_token.stderr is search('ALREADY_EXISTS|NOT_FOUND|PERMISSION_DENIED')
      retries: 20
      delay: 3
      changed_when: true

    - name: Copy the token
      ansible.builtin.copy:
        src: "{{ souverix_token_dir.path }}/token"
        dest: "{{ souverix_work_dir }}/{{ souverix_kind }}.token"
        mode: "0600"
      diff: false
  always:
    - name: Delete the control node's copy of the token
      ansible.builtin.file:
        path: "{{ souverix_token_dir.path }}"
        state: absent
      delegate_to: localhost
      become: false

# After a failure, the token stays on the host, because only the same token can resume a join. A rejected token is
# deleted, so that the next run creates another.
- name: Join as a {{ souverix_kind }}
  ansible.builtin.shell:
    cmd: |
      if output=$({{ souverix_join_command | map('quote') | join(' ') }} --token-file {{ souverix_kind }}.token 2>&1); then
          echo "$output"
          exit
      fi
      echo "$output" >&2
      case $output in *JOIN_TOKEN_*)
          rm {{ souverix_kind }}.token
          echo "run the playbook again to try a new token" >&2
      esac
      exit 1
    chdir: "{{ souverix_work_dir }}"
  environment: "{{ souverix_proxy_environment }}"
  # etcd admits one new member at a time.
  throttle: "{{ 1 if souverix_kind == 'replica' else 0 }}"
  changed_when: true
  when: not ansible_check_mode

- name: Report the join that check mode skips
  ansible.builtin.debug:
    msg: This host would join {{ souverix_domain }} as a {{ souverix_kind }}.
  changed_when: true
  when: ansible_check_mode

# Until it expires, a used replica token could fetch the controller's private keys again.
- name: Revoke the replica token
  when: souverix_kind == 'replica' and not ansible_check_mode
  block:
    - name: Wait for the replica to become ready
      ansible.builtin.command:
        cmd: "{{ souverix_wait_ready }}"
      changed_when: false

    - name: Read the token's ID
      ansible.builtin.command:
        cmd: cut --delimiter=. --fields=1,2 --output-delimiter=/ {{ souverix_work_dir }}/replica.token
      register: souverix_token_id
      changed_when: false

    - name: Revoke the token
      ansible.builtin.command:
        argv: "{{ souverix_ctl + ['delete', 'token', souverix_token_id.stdout] }}"
      delegate_to: localhost
      become: false
      register: souverix_revocation
      until: souverix_revocation is not failed
      retries: 20
      delay: 3
      changed_when: souverix_revocation.rc == 0
      failed_when: souverix_revocation.rc != 0 and 'expired or revoked' not in souverix_revocation.stderr

- name: Delete the token
  ansible.builtin.file:
    path: "{{ souverix_work_dir }}/{{ souverix_kind }}.token"
    state: absent
