- name: Schedule an agent restart if the proxy changed
  ansible.builtin.debug:
    msg: /etc/souverix/proxy.env has changed
  changed_when: true
  when: souverix_proxy_file is changed # noqa: no-handler
  notify: Restart the agent

- name: Configure the agent
  ansible.builtin.template:
    src: node.toml.j2
    dest: /etc/souverix/node.toml
    mode: "0644"
  notify: Restart the agent

- name: Check for an existing node certificate
  ansible.builtin.stat:
    path: /var/lib/souverix-node/tls/identity.pem
  register: souverix_identity

- name: Enroll the node
  when: not souverix_identity.stat.exists
  block:
    - name: Create a join token
      ansible.builtin.shell:
        cmd: |
          set -e
          directory=$(mktemp --directory)
          trap 'rm -r "$directory"' EXIT
          souverix-controller issue-user ansible --config /etc/souverix/{{ souverix_domain }}.toml --out "$directory" > /dev/null
          souverixctl --tls "$directory" --server {{ souverix_servers | join(',') }} --output json \
            create token {{ souverix_domain }} --node {{ souverix_node }} --valid-for 1h
      delegate_to: "{{ groups.souverix_controllers | first }}"
      register: souverix_token
      changed_when: true
      no_log: true

    - name: Request the node certificate
      ansible.builtin.command:
        cmd: >-
          souverix-node enroll --config /etc/souverix/node.toml --token-file - --wait 60
          --root-fingerprint {{ (souverix_token.stdout | from_json).rootFingerprint }}
        # Only a full token has the CA generations, with which the node rejects a stolen controller.
        stdin: "{{ (souverix_token.stdout | from_json).fullToken | default((souverix_token.stdout | from_json).secret, true) }}"
        creates: /var/lib/souverix-node/tls/identity.pem
      environment:
        https_proxy: "{{ souverix_https_proxy }}"
        no_proxy: "{{ souverix_no_proxy }}"

# Flush handlers first, so that a new agent is not restarted right after it starts.
- name: Restart changed agents
  ansible.builtin.meta: flush_handlers

- name: Start the agent
  ansible.builtin.systemd:
    name: souverix-node
    enabled: true
    state: started

- name: Wait for the agent to connect to its controller
  ansible.builtin.command:
    cmd: souverix-node status --check --state-dir /var/lib/souverix-node
  register: souverix_status
  until: souverix_status.rc == 0
  retries: 30
  delay: 2
  changed_when: false
