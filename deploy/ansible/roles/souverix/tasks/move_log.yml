# The controller is down during the migration. If the migration is interrupted, the next run resumes it.
- name: Stop the controller whose log moves
  ansible.builtin.systemd:
    name: souverix-controller@{{ souverix_domain }}
    state: stopped

- name: Name the etcd in its settings
  ansible.builtin.template:
    src: controller.toml.j2
    dest: /etc/souverix/{{ souverix_domain }}.toml
    mode: "0644"
    validate: souverix-controller check --config %s

# Retry, because a new etcd cluster takes a few seconds to form.
- name: Move the log to etcd
  ansible.builtin.command:
    cmd: souverix-controller move-log --config /etc/souverix/{{ souverix_domain }}.toml
  register: souverix_moved
  until: souverix_moved.rc == 0
  retries: 5
  delay: 2
  changed_when: true
