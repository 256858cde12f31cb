# The region has no controller from here until its start. If this is interrupted, the next run goes on.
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

# New members of etcd need some seconds to find each other.
- name: Move the log to etcd
  ansible.builtin.command:
    cmd: souverix-controller move-log --config /etc/souverix/{{ souverix_domain }}.toml
  register: souverix_moved
  until: souverix_moved.rc == 0
  retries: 5
  delay: 2
  changed_when: true
