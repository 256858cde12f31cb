# Runs on the machine of the operator, once. The root keys are needed again only to replace them.
- name: Create the directory for keys and settings
  ansible.builtin.file:
    path: "{{ souverix_fleet }}"
    state: directory
    mode: "0700"

- name: Make the keys and settings of the controller
  ansible.builtin.shell:
    cmd: |
      set -e
      umask 077
      head -c 24 /dev/urandom | base64 > passphrase
      souverix-controller setup {{ souverix_domain }} --host {{ souverix_controller_addresses[0] }} \
        --trust-domain {{ souverix_trust_domain }} --admin {{ (souverix_admins + ['ansible']) | join(' --admin ') }} \
        --passphrase-file passphrase
    chdir: "{{ souverix_fleet }}"
    creates: "{{ souverix_fleet }}/{{ souverix_domain }}"
