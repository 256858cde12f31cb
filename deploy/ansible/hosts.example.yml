# An example inventory with three controller replicas and seven nodes. A controller host can also be a node.
# You can start with a single controller host. For high availability, use three, because etcd needs a quorum.
souverix_controllers:
  hosts:
    control-[1:3].example.net:
souverix_nodes:
  hosts:
    edge-[1:7].example.net:
all:
  vars:
    souverix_domain: region-a
    souverix_trust_domain: fleet.example
