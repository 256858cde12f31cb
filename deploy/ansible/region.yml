# Takes empty hosts to a running region: ansible-playbook -i hosts.yml region.yml (docs/deploy/automation.md)
- name: Set up a region
  hosts: souverix_controllers:souverix_nodes
  become: true
  gather_subset: ["!all", network]
  roles:
    - souverix
