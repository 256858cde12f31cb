# Replicas restart one at a time, so that their controller stays available.
- name: Restart the controller
  ansible.builtin.shell:
    cmd: systemctl restart {{ souverix_unit }} && {{ souverix_wait_ready }}
  throttle: "{{ 1 if souverix_replica_hosts | length > 1 else 0 }}"

- name: Restart the agent
  ansible.builtin.systemd:
    name: souverix-node
    state: restarted
