- name: Update the apt cache and install etcd if needed
  ansible.builtin.apt:
    name: "{{ ['etcd-server', 'etcd-client'] if souverix_is_controller else omit }}"
    update_cache: true
    cache_valid_time: 86400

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
# controller hosts are upgraded one at a time, and each must become ready before the next starts.
- name: Install the packages
  ansible.builtin.shell:
    cmd: >-
      apt-get install --yes --no-install-recommends
      {{ souverix_package_names | map('regex_replace', '(.+)', '/var/cache/souverix/\1.deb' if souverix_packages else '\1') | join(' ') }}
      && if systemctl --quiet is-active souverix-controller@{{ souverix_domain }}; then {{ souverix_wait_ready }}; fi
  throttle: "{{ 1 if souverix_is_controller else 0 }}"
  environment:
    DEBIAN_FRONTEND: noninteractive
    LC_ALL: C
  register: souverix_installed
  changed_when: "'0 upgraded, 0 newly installed' not in souverix_installed.stdout"
