# The systemd units read this file. If souverix_https_proxy is empty, an existing file is left unchanged.
- name: Configure the proxy
  ansible.builtin.copy:
    content: |
      https_proxy={{ souverix_https_proxy }}
      no_proxy={{ souverix_no_proxy }}
    dest: /etc/souverix/proxy.env
    mode: "0600"
  diff: false
  register: souverix_proxy_file

- name: Schedule a controller restart
  ansible.builtin.debug:
    msg: /etc/souverix/proxy.env has changed
  changed_when: true
  when: souverix_proxy_file is changed and souverix_is_controller and 'controller' in souverix_found
  notify: Restart the controller

- name: Schedule an agent restart
  ansible.builtin.debug:
    msg: /etc/souverix/proxy.env has changed
  changed_when: true
  when: souverix_proxy_file is changed and souverix_is_node and 'node' in souverix_found
  notify: Restart the agent
