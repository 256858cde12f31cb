# Installs a region on fresh hosts. See docs/deploy/automation.md.
#   ansible-playbook -i hosts.yml region.yml
- name: Set up a region
  hosts: souverix_controllers:souverix_nodes
  become: true
  gather_subset: ["!all", network]
  roles:
    - souverix
