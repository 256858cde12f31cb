# The units read this file. Without the variable, a file that somebody else wrote stays.
- name: Name the proxy
  ansible.builtin.copy:
    content: |
      https_proxy={{ souverix_https_proxy }}
      no_proxy={{ souverix_no_proxy }}
    dest: /etc/souverix/proxy.env
    mode: "0600"
  diff: false
  register: souverix_proxy_file
