# Installs a federation, or brings it up to date. See docs/deploy/automation.md.
#   ansible-playbook -i hosts.yml federation.yml
- name: Set up the federation
  hosts: souverix_controllers:souverix_nodes
  become: true
  gather_facts: false
  roles:
    - souverix
