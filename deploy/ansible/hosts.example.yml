# The hosts for deploy/examples/federation. Hosts with the same domain are replicas of its controller. Use one or
# three, because etcd needs a quorum. edge-zone-b1 is air-gapped, so it joins by exchanging files and is not listed.
souverix_controllers:
  hosts:
    hq.fleet.example: {souverix_domain: global}
    region-a-[1:3].fleet.example: {souverix_domain: region-a}
    region-b.fleet.example: {souverix_domain: region-b}
    zone-a1.fleet.example: {souverix_domain: edge-zone-a1}
    zone-a2.fleet.example: {souverix_domain: edge-zone-a2}
    zone-c.fleet.example: {souverix_domain: edge-zone-c, souverix_controller_options: [--log, sqlite]}

# A controller host can also be a node of its domain.
souverix_nodes:
  hosts:
    a1-gw-1.fleet.example: {souverix_domain: edge-zone-a1}
    a2-gw-1.fleet.example: {souverix_domain: edge-zone-a2}
    c-gw-1.fleet.example: {souverix_domain: edge-zone-c}

all:
  vars:
    souverix_federation_dir: "{{ playbook_dir }}/../examples/federation"
    souverix_trust_domain: fleet.example
    souverix_admin: alice
