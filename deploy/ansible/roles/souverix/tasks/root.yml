# The federation exists if one of the root's hosts has a controller, or if the control node has signed in to it. Empty
# hosts then join as replicas, and never start a second federation.
- name: Look for the administrator's context
  ansible.builtin.command:
    argv: "{{ souverix_ctl + ['config', 'current-context'] }}"
  delegate_to: localhost
  become: false
  register: souverix_context_lookup
  changed_when: false
  failed_when: false
  check_mode: false

- name: Decide whether to create the federation
  ansible.builtin.set_fact:
    souverix_creates_federation: >-
      {{ inventory_hostname == souverix_replica_hosts[0] and souverix_context_lookup.rc != 0 and 'controller' not in
         souverix_replica_hosts | map('extract', hostvars) | map(attribute='souverix_inspection.stdout_lines', default=[]) | flatten }}

- name: Create the federation
  when: souverix_creates_federation
  any_errors_fatal: true
  block:
    - name: Check that every root host was inspected
      ansible.builtin.assert:
        that: souverix_replica_hosts is subset(ansible_play_hosts)
        quiet: true
        fail_msg: >-
          {{ souverix_replica_hosts | difference(ansible_play_hosts) | join(', ') }} failed or is excluded, and may
          already run the root controller. Rerun the playbook with all of the root's hosts.

    - name: Check that no root keys will be overwritten
      ansible.builtin.assert:
        that: souverix_offline_dir is not exists
        quiet: true
        fail_msg: "{{ souverix_offline_dir }} already exists. Move it elsewhere, or set souverix_offline_dir."

    - name: Initialize the root controller
      ansible.builtin.shell:
        cmd: >-
          souverix-controller init {{ souverix_domain }} --host {{ souverix_address }}
          --trust-domain {{ souverix_trust_domain }} --admin {{ souverix_admin }} --offline-dir offline
          {{ souverix_controller_options | map('quote') | join(' ') }} > admin.token
        chdir: "{{ souverix_work_dir }}"
      changed_when: true

- name: Move the root keys to the control node
  when: souverix_creates_federation or 'offline' in souverix_found
  any_errors_fatal: true
  block:
    - name: Create a private directory for the root keys
      ansible.builtin.file:
        path: "{{ souverix_offline_dir }}"
        state: directory
        mode: "0700"
      delegate_to: localhost
      become: false

    - name: List the root keys
      ansible.builtin.find:
        paths: "{{ souverix_work_dir }}/offline"
      register: souverix_offline_files

    - name: Read the root keys
      ansible.builtin.slurp:
        src: "{{ item }}"
      loop: "{{ souverix_offline_files.files | map(attribute='path') }}"
      register: souverix_offline_contents
      no_log: true

    # `fetch` would create the files with the control node's umask, and overwrite another federation's keys.
    - name: Save the root keys
      ansible.builtin.shell:
        cmd: |
          set -e
          umask 077
          base64 --decode > .new
          ln .new {{ item.source | basename | quote }} || cmp .new {{ item.source | basename | quote }}
          rm .new
        chdir: "{{ souverix_offline_dir }}"
        stdin: "{{ item.content }}"
      loop: "{{ souverix_offline_contents.results }}"
      delegate_to: localhost
      become: false
      changed_when: true
      no_log: true

    - name: Flush the root keys to disk
      ansible.builtin.command:
        cmd: sync
      delegate_to: localhost
      become: false
      changed_when: false

    - name: Delete the root keys from the host
      ansible.builtin.file:
        path: "{{ souverix_work_dir }}/offline"
        state: absent

    - name: Say where the root keys are
      ansible.builtin.debug:
        msg: Anyone with {{ souverix_offline_dir }} can take over the federation. Move it to offline storage.

- name: Sign in as the first administrator
  when: souverix_creates_federation or 'admin.token' in souverix_found
  any_errors_fatal: true
  block:
    - name: Start the root controller
      ansible.builtin.systemd:
        name: "{{ souverix_unit }}"
        enabled: true
        state: started

    - name: Read the administrator's token
      ansible.builtin.slurp:
        src: "{{ souverix_work_dir }}/admin.token"
      register: souverix_admin_token
      no_log: true

    - name: Exchange the token for a certificate
      ansible.builtin.command:
        argv: "{{ souverix_ctl + ['auth', 'join', '--from-file', '-'] }}"
        stdin: "{{ souverix_admin_token.content | b64decode }}"
      delegate_to: localhost
      become: false
      register: souverix_sign_in
      changed_when: true
      failed_when: false
      no_log: true

    # A separate task, because `no_log` hides the error too.
    - name: Check the sign-in
      ansible.builtin.assert:
        that: souverix_sign_in.rc == 0
        quiet: true
        fail_msg: "{{ souverix_sign_in.stderr | default(souverix_sign_in.msg, true) }}"

    - name: Delete the administrator's token
      ansible.builtin.file:
        path: "{{ souverix_work_dir }}/admin.token"
        state: absent
