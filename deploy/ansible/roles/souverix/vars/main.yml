souverix_is_controller: "{{ 'souverix_controllers' in group_names }}"
souverix_is_node: "{{ 'souverix_nodes' in group_names }}"

souverix_package_names: "{{ ['souverix-controller', 'souverixctl'] * souverix_is_controller + ['souverix-node'] * souverix_is_node }}"

# The addresses at which agents and other replicas reach the controller replicas.
souverix_controller_addresses: "{{ groups.souverix_controllers | map('extract', hostvars, 'souverix_address') | list }}"
souverix_servers: "{{ souverix_controller_addresses | product([':7443']) | map('join') | list }}"

# The controller configuration file on the Ansible control node.
souverix_settings: "{{ souverix_fleet }}/{{ souverix_domain }}/{{ souverix_domain }}.toml"
souverix_public_keys: "{{ souverix_fleet }}/{{ souverix_domain }}/public"

souverix_data_dir: >-
  {{ lookup('ansible.builtin.file', souverix_settings) | regex_findall('(?m)^data_dir *= *.(/[^" ]*)') | first }}

souverix_etcd_data_dir: /var/lib/etcd/souverix
# Environment variables for a member's first start.
souverix_etcd_bootstrap_file: /run/souverix-etcd.env

# The controller hosts' state before this run: the probe results, the hosts with etcd data, and the hosts on which a
# controller has already run.
souverix_probe_results: "{{ souverix_log_probe.results | selectattr('rc', 'defined') | list }}"
souverix_etcd_hosts: "{{ souverix_probe_results | selectattr('stdout', 'search', 'member') | map(attribute='item') | list }}"
souverix_started_hosts: "{{ souverix_probe_results | selectattr('stdout', 'search', 'started') | map(attribute='item') | list }}"

# A command that waits until the host's controller is ready. Replaying the event log can take several minutes.
souverix_wait_ready: runuser -u souverix -- souverix-controller health --config /etc/souverix/{{ souverix_domain }}.toml --wait 600
