# A region with two replicas, a three-member etcd cluster, backups, metrics, and a console with OIDC sign-in.

controller:
  keySecret: region-a-keys
  caSecret: region-a-ca
  webhookSecret: region-a-webhooks
  s3Secret: region-a-s3
  serverName: region-a.global.fleet.example
  settings:
    controller:
      id: region-a-control
      domain: region-a
    trust:
      root_public_key: "0000000000000000000000000000000000000000000000000000000000000000"
    parent:
      controller: global-control
      addresses: ["global-1.example:7400", "global-2.example:7400"]
    access:
      admins: ["user:alice"]
      oidc:
        name: corp
        issuer: https://login.example.net/realms/fleet
        # Each controller needs its own audience.
        audience: souverix-region-a
    history:
      copies: s3://bucket/region-a
    webhooks:
      - {name: pager, url: "https://pager.example.net/hook", secret_file: /etc/souverix/webhooks/pager}
    downstream:
      domains:
        - {domain: edge-zone-a1, batch_size: 1000}
  service:
    type: LoadBalancer
  backupStorage:
    size: 50Gi
  metrics:
    enabled: true
    allowFrom:
      - namespaceSelector:
          matchLabels: {kubernetes.io/metadata.name: monitoring}

console:
  enabled: true
  tlsSecret: console-tls
  signInSecret: console-sign-in
  settings:
    public_url: https://console.example.net
    sign_in:
      issuer: https://login.example.net/realms/fleet
      client_id: souverix-region-a
