# Sets the values that exclude or hide those of helm-complete.yaml.

controller:
  maintenance: true
  disableBackups: true
  keySecret: global-keys
  tlsSecret: global-tls
  serverName: global.fleet.example
  settings:
    controller: {id: global-control, domain: global}
    trust: {root_public_key: abababababababababababababababababababababababababababababababab}

etcd:
  endpoints: ["etcd.example:2379"]
  tlsSecret: etcd-client

affinity: {nodeAffinity: {}}
