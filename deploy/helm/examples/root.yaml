# A root controller with an external etcd cluster and externally managed certificates.

controller:
  keySecret: global-keys            # must also contain genesis.bin
  tlsSecret: global-tls
  serverName: global.fleet.example
  settings:
    controller:
      id: global-control
      domain: global
    trust:
      root_public_key: "0000000000000000000000000000000000000000000000000000000000000000"
    access:
      admins: ["user:alice"]
  backupStorage:
    size: 50Gi

etcd:
  endpoints: ["etcd-1.example:2379", "etcd-2.example:2379", "etcd-3.example:2379"]
  tlsSecret: etcd-client
