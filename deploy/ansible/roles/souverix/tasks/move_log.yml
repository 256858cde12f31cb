# The controller is down during the migration. If the migration is interrupted, the next run resumes it.
- name: Stop the controller for the migration
  ansible.builtin.systemd:
    name: souverix-controller@{{ souverix_domain }}
    state: stopped

- name: Configure the controller to use etcd
  ansible.builtin.template:
    src: controller.toml.j2
    dest: /etc/souverix/{{ souverix_domain }}.toml
    mode: "0644"
    validate: souverix-controller check --config %s

# Retry, because a new etcd cluster takes a few seconds to form.
- name: Migrate the event log to etcd
  ansible.builtin.command:
    cmd: souverix-controller move-log --config /etc/souverix/{{ souverix_domain }}.toml
  register: souverix_moved
  until: souverix_moved.rc == 0
  retries: 5
  delay: 2
  changed_when: true
