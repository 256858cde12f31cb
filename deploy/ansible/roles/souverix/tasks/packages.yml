- name: Update the apt cache
  ansible.builtin.apt:
    update_cache: true
    cache_valid_time: 86400
  changed_when: false

# Each controller runs its own etcd, so Debian's service is not needed. One that was installed before is left alone.
- name: Install etcd
  ansible.builtin.apt:
    name: etcd-server
    policy_rc_d: 101
  register: souverix_etcd_package
  when: souverix_is_controller and 'controller' not in souverix_found

- name: Disable the etcd package's service
  ansible.builtin.systemd:
    name: etcd
    enabled: false
  when: souverix_etcd_package is changed and not ansible_check_mode # noqa: no-handler

- name: Create the package cache directory
  ansible.builtin.file:
    path: /var/cache/souverix
    state: directory
    mode: "0755"
  when: souverix_packages | length > 0

- name: Copy the packages
  ansible.builtin.copy:
    src: "{{ query('ansible.builtin.fileglob', souverix_packages ~ '/' ~ item ~ '_*.deb') | first }}"
    dest: /var/cache/souverix/{{ item }}.deb
    mode: "0644"
  loop: "{{ souverix_package_names }}"
  when: souverix_packages | length > 0

# apt-get is faster than Ansible's apt module, which installs one file at a time. An upgrade restarts the controller, so
# replicas are upgraded one at a time, and each must become ready before the next starts.
- name: Install the packages
  ansible.builtin.shell:
    cmd: >-
      apt-get install --yes --no-install-recommends
      {{ souverix_package_names | map('regex_replace', '(.+)', '/var/cache/souverix/\1.deb' if souverix_packages else '\1') | join(' ') }}
      && if systemctl --quiet is-active {{ souverix_unit }}; then {{ souverix_wait_ready }}; fi
  throttle: "{{ 1 if souverix_replica_hosts | length > 1 else 0 }}"
  environment:
    DEBIAN_FRONTEND: noninteractive
    LC_ALL: C
  register: souverix_installed
  changed_when: "'0 upgraded, 0 newly installed' not in souverix_installed.stdout"
