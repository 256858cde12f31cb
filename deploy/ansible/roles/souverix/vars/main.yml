souverix_is_controller: "{{ 'souverix_controllers' in group_names }}"
souverix_is_node: "{{ 'souverix_nodes' in group_names }}"
souverix_is_root: "{{ souverix_is_controller and souverix_domain == souverix_root_domain }}"

souverix_package_names: "{{ ['souverix-controller', 'souverixctl'] * souverix_is_controller + ['souverix-node'] * souverix_is_node }}"

souverix_ctl: [souverixctl, --context, "{{ souverix_context }}"]
souverix_config: /etc/souverix/{{ souverix_domain }}.toml
souverix_unit: souverix-controller@{{ souverix_domain }}

# A command that waits until the host's controller is ready. Replaying the event log can take several minutes.
souverix_wait_ready: runuser -u souverix -- souverix-controller health --config {{ souverix_config }} --wait 600

# Tokens and root keys stay in this directory on the host until they have been used or moved, so that the next run can
# finish what an interrupted run started. Only root can read it.
souverix_work_dir: /var/lib/souverix-install

# What the host had when the run started. See tasks/inspect.yml.
souverix_found: "{{ souverix_inspection.stdout_lines }}"

souverix_proxy_environment:
  https_proxy: "{{ souverix_https_proxy }}"
  no_proxy: "{{ souverix_no_proxy }}"
