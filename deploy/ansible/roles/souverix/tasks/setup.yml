# Runs once, on the Ansible control node. After this, the root keys are needed only to change or replace keys.
- name: Create the key and configuration directory
  ansible.builtin.file:
    path: "{{ souverix_fleet }}"
    state: directory
    mode: "0700"

- name: Create the controller's keys
  ansible.builtin.command:
    argv:
      - sh
      - "{{ role_path }}/files/create-keys.sh"
      - "{{ souverix_domain }}"
      - "{{ souverix_trust_domain }}"
      - "{{ souverix_parent.ca if souverix_parent else '' }}"
    chdir: "{{ souverix_fleet }}"
    creates: "{{ souverix_fleet }}/{{ souverix_domain }}"

# Written only once, so that the operator's later edits are preserved.
- name: Write the controller's initial configuration
  ansible.builtin.template:
    src: initial-settings.toml.j2
    dest: "{{ souverix_settings }}"
    mode: "0644"
  when: souverix_settings is not exists
