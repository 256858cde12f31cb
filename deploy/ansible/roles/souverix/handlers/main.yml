# Restart one host at a time, so that the service stays available.
- name: Restart etcd
  ansible.builtin.systemd:
    name: etcd
    state: restarted
  throttle: 1
  when: inventory_hostname in souverix_etcd_hosts

- name: Restart the controller
  ansible.builtin.shell:
    cmd: systemctl restart souverix-controller@{{ souverix_domain }} && {{ souverix_wait_ready }}
  throttle: 1

- name: Restart the agent
  ansible.builtin.systemd:
    name: souverix-node
    state: restarted
