# The domain that the controllers serve.
souverix_domain: region-a

# The packages on this machine, as `make packages` leaves them. Empty: apt gets them from the repositories of the hosts.
souverix_packages: "{{ playbook_dir }}/../../build/packages"

# A directory on this machine for keys and settings. Back it up, encrypt it, and keep it out of repositories. Change the
# settings of the controllers in DOMAIN/DOMAIN.toml there, and run the playbook again.
souverix_fleet: "{{ playbook_dir }}/fleet"

# Used only in the first run: the DNS name of a new federation, and the region's administrators.
souverix_trust_domain: fleet.example
souverix_admins: [admin]

# Used only in the first run: the parent controller (docs/deploy/automation.md), and the authority level below
# it. Empty: the region is the root of a new federation.
souverix_parent: {}
souverix_level: regional

# The address of each host, for the others.
souverix_address: "{{ ansible_facts.default_ipv4.address }}"

# The id of each node: lower-case letters, digits and '-'.
souverix_node: "{{ inventory_hostname_short | lower }}"

# The HTTP proxy of a host, and the hosts that it reaches without it (docs/deploy/nodes.md). Empty: none.
souverix_https_proxy: ""
souverix_no_proxy: ""

# More settings (TOML tables) for the files of nodes, such as [components.gateway].
souverix_node_settings: ""
