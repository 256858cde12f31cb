# A zone on one small host: one replica, with its event log in SQLite.

controller:
  replicas: 1
  keySecret: edge-zone-a1-keys
  caSecret: edge-zone-a1-ca
  serverName: edge-zone-a1.region-a.global.fleet.example
  settings:
    controller:
      id: edge-zone-a1-control
      domain: edge-zone-a1
    trust:
      root_public_key: "0000000000000000000000000000000000000000000000000000000000000000"
    parent:
      controller: region-a-control
      addresses: ["region-a-1.example:7400", "region-a-2.example:7400"]
    log:
      kind: sqlite
  storage:
    size: 10Gi
  backupStorage:
    size: 10Gi
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
