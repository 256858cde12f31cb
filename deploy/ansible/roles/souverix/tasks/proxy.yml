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
