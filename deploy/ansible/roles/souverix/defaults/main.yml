# The domain that the controllers serve.
souverix_domain: region-a

# The directory on the Ansible control node that contains the output of `make packages`. If empty, the packages are
# installed from the hosts' apt repositories.
souverix_packages: "{{ playbook_dir }}/../../build/packages"

# The directory on the Ansible control node for keys and configuration. Back it up, encrypt it, and keep it out of
# version control. To reconfigure the controllers, edit DOMAIN/DOMAIN.toml in this directory and rerun the playbook.
souverix_fleet: "{{ playbook_dir }}/fleet"

# Used only in the first run: the DNS name of a new federation, and the region's administrators.
souverix_trust_domain: fleet.example
souverix_admins: [admin]

# Used only in the first run: the parent controller (see docs/deploy/automation.md), and this domain's authority level.
# If the parent is empty, the region becomes the root of a new federation.
souverix_parent: {}
souverix_level: regional

# The address at which other hosts reach this host.
souverix_address: "{{ ansible_facts.default_ipv4.address }}"

# The node ID, which may contain lowercase letters, digits and '-'.
souverix_node: "{{ inventory_hostname_short | lower }}"

# An optional HTTP proxy, and the hosts that bypass it. See docs/deploy/nodes.md.
souverix_https_proxy: ""
souverix_no_proxy: ""

# Extra TOML tables to append to each node's configuration file, such as [components.gateway].
souverix_node_settings: ""
