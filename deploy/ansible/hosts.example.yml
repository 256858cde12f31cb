# Ten hosts: three replicas of the region's controller, and seven nodes. The controllers' hosts can be nodes, too.
# One controller is enough to begin with. Use one or three of them, because etcd needs a majority.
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
