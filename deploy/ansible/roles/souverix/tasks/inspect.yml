- name: Check the inventory
  ansible.builtin.assert:
    that:
      - souverix_federation_dir is defined
      - souverix_trust_domain is defined
      - souverix_admin is defined
      - souverix_domain is defined
    quiet: true
    fail_msg: A required variable is not set. See roles/souverix/defaults/main.yml.
  any_errors_fatal: true

- name: Find the hosts of each controller
  ansible.builtin.set_fact:
    souverix_replica_hosts: >-
      {{ groups.souverix_controllers | map('extract', hostvars) | selectattr('souverix_domain', 'eq', souverix_domain)
         | map(attribute='inventory_hostname') | list if souverix_is_controller else [] }}

# Prints "controller" and "node" for what is installed, "other-controller" for another domain's
# controller, and the name of each file that an interrupted run has left.
- name: Find what is installed
  ansible.builtin.shell:
    cmd: |
      set -e
      for config in $(grep --files-with-matches --no-messages '^\[controller\]' /etc/souverix/*.toml); do
          if [ "$config" = {{ souverix_config }} ]; then echo controller; else echo other-controller; fi
      done
      if [ -e /var/lib/souverix-node/tls/identity.pem ]; then echo node; fi
      if [ -d {{ souverix_work_dir }} ]; then ls {{ souverix_work_dir }}; fi
  register: souverix_inspection
  changed_when: false
  check_mode: false

- name: Prevent a second controller on one host
  ansible.builtin.assert:
    that: "'controller' in souverix_found or 'other-controller' not in souverix_found"
    quiet: true
    fail_msg: This host is already the controller of another domain than {{ souverix_domain }}. Check its souverix_domain.
  when: souverix_is_controller

- name: Create the working directory
  ansible.builtin.file:
    path: "{{ souverix_work_dir }}"
    state: directory
    mode: "0700"
