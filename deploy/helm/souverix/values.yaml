# Values for one Souverix controller. See docs/deploy/automation.md for how to create the Secrets, and for examples.

image:
  repository: souverix
  tag: ""                          # default: the version of the chart's application
  pullPolicy: IfNotPresent
  pullSecrets: []                  # names of Secrets

controller:
  replicas: 2                      # one is the leader, the others take over when it fails
  keySecret: ""                    # required: a Secret with signing-key.pem, and genesis.bin at the root
  # Set exactly one of these two Secrets:
  caSecret: ""              # ca-key.pem, ca.pem and roots.pem: the controller makes and renews all certificates
  tlsSecret: ""                    # identity.pem and roots.pem: you renew them
  serverName: ""                   # required: name in its certificate, such as region-a.global.fleet.example
  proxySecret: ""                  # https_proxy and no_proxy, if the parent is reached through an HTTP proxy
  webhookSecret: ""                # a key for each webhook; its secret_file is /etc/souverix/webhooks/KEY
  s3Secret: ""                     # AWS_ACCESS_KEY_ID and the other variables for history.copies

  # Controller configuration; see docs/reference/settings.md. The chart sets listen addresses and file paths.
  settings:
    controller:
      id: ""                       # required, such as region-a-control
      domain: ""                   # required, such as region-a
    trust:
      root_public_key: ""          # required
    # parent:                      # everywhere but at the root
    #   controller: global-control
    #   addresses: ["global.example:7400"]
    # access:
    #   admins: ["user:alice"]

  files: {}                        # content of files that settings name, as /etc/souverix/config/NAME

  storage:                         # of each replica
    size: 20Gi
    className: ""                  # default: the cluster's default class
  backupStorage:                   # of each replica, for its scheduled backups
    size: ""                       # empty: no volume, and no backups
    className: ""                  # best one that does not fail together with `storage`
  sharedStorage:                   # of all replicas: the archive of the log
    size: ""                       # empty: each replica has its own, in `storage`
    className: ""
    accessMode: ReadWriteMany      # ReadWriteOnce is enough for one replica

  metrics:                         # for Prometheus, at the port `metrics` (9464), without TLS
    enabled: false
    allowedNetworks: [10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16]  # the controller answers only these
    allowFrom: []                  # peers of a NetworkPolicy; empty: everybody can connect
    podMonitor:                    # needs the Prometheus Operator
      enabled: false
      labels: {}                   # by which your Prometheus selects it

  service:                         # for clients outside of the cluster: a Service for each replica
    type: ClusterIP                # or LoadBalancer, NodePort
    annotations: {}
  allowFrom: []                    # peers of a NetworkPolicy; empty: everybody can connect

  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 2Gi}
  affinity: {}
  podAnnotations: {}
  extraEnv: []

# The chart deploys a three-member etcd cluster, unless `endpoints` is set or controller.settings.log.kind is sqlite.
etcd:
  endpoints: []                    # of your own etcd, such as etcd-1.example:2379
  tlsSecret: ""                    # ca.crt, tls.crt and tls.key; default: Helm makes them when it installs the chart
  storage:
    size: 10Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 4Gi}
  affinity: {}
  podAnnotations: {}
  extraEnv: []

console:
  enabled: false
  tlsSecret: ""                    # tls.crt and tls.key, for browsers
  signInSecret: ""                 # client-secret of the OpenID provider, if there is one
  # Console configuration; see docs/reference/settings.md#shared-console. The chart sets addresses and TLS paths.
  settings:
    public_url: ""                 # such as https://console.example.net
    # sign_in:
    #   issuer: https://login.example.net/realms/fleet
    #   client_id: souverix-console
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
  affinity: {}
  podAnnotations: {}
  extraEnv: []

# Applies to all pods. Any UID works. If the cluster assigns IDs, as OpenShift does, set runAsUser, runAsGroup and
# fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
annotations: {}                    # of the StatefulSets and the Deployment
nodeSelector: {}
tolerations: []
# These three values can also be set under `controller`, `etcd` and `console`. A component's affinity replaces the
# global value, while its podAnnotations and extraEnv are merged with the global values.
affinity: {}
podAnnotations: {}
extraEnv: []                       # as `env` of a container
