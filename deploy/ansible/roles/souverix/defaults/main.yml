# Required variables:
#   souverix_federation_dir  The directory on the control node that declares the federation, for `souverixctl apply`.
#   souverix_trust_domain    The DNS name of the federation, such as fleet.example.
#   souverix_admin           The name of the first administrator, who is signed in on the control node.
#   souverix_domain          For each host, the domain that its controller serves or that its node belongs to.

# The domain at the top of the federation.
souverix_root_domain: global

# The control node's `souverixctl` context for the root controller. The first run creates it.
souverix_context: "{{ souverix_root_domain }}"

# The directory on the control node to which the first run moves the root keys. Later runs do not need it.
souverix_offline_dir: "{{ '~/souverix-offline' | expanduser }}"

# The directory on the control node that contains the output of `make packages`. If empty, the packages are installed
# from the hosts' apt repositories.
souverix_packages: "{{ playbook_dir }}/../../build/packages"

# The DNS name or IP address at which the other hosts and the control node reach this host's controller.
souverix_address: "{{ ansible_host | default(inventory_hostname) }}"

# The host's node ID, and its ID if it joins as an additional replica. Use lowercase letters, digits and '-'.
souverix_node: "{{ inventory_hostname_short | lower }}"
souverix_replica: "{{ inventory_hostname_short | lower }}"

# Extra arguments for this host's `souverix-controller init` or `join`, such as [--log, sqlite].
souverix_controller_options: []

# TOML tables to append to the controller's or the agent's configuration file, such as [history] or
# [components.gateway]. The role preserves the rest of each file.
souverix_controller_settings: ""
souverix_node_settings: ""

# An optional HTTP proxy, and the hosts that bypass it. See docs/deploy/nodes.md.
souverix_https_proxy: ""
souverix_no_proxy: ""
