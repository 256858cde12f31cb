# Values for one Souverix controller. See docs/deploy/automation.md for how to create the Secrets, and for examples.

image:
  repository: souverix
  tag: ""                          # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []                  # names of image pull Secrets

controller:
  replicas: 2                      # one leader; the other replicas are standbys
  maintenance: false               # runs the pods without the controller, so that you can restore or bootstrap it
  # Keep this Secret unchanged after `federation change-key`, because the storage key is derived from it.
  keySecret: ""                    # required: a Secret with signing-key.pem, plus genesis.bin for the root domain
  # Set exactly one of these two Secrets:
  caSecret: ""                     # contains ca-key.pem, ca.pem and roots.pem; the controller issues and renews certificates
  tlsSecret: ""                    # contains identity.pem and roots.pem; you must renew the certificate
  serverName: ""                   # required: the controller's TLS server name, such as region-a.global.fleet.example
  proxySecret: ""                  # a Secret with https_proxy and no_proxy, to reach the parent through an HTTP proxy
  webhookSecret: ""                # a Secret with one key per webhook, mounted at /etc/souverix/webhooks/KEY
  s3Secret: ""                     # a Secret with AWS_ACCESS_KEY_ID and related variables for history.copies

  # Controller configuration; see docs/reference/settings.md. The chart sets listen addresses and file paths.
  settings:
    controller:
      id: ""                       # required, such as region-a-control
      domain: ""                   # required, such as region-a
    trust:
      root_public_key: ""          # required
    # parent:                      # required except in the root domain
    #   controller: global-control
    #   addresses: ["global.example:7400"]
    # access:
    #   admins: ["user:alice"]

  files: {}                        # extra file contents by name, mounted at /etc/souverix/config/NAME

  storage:                         # per-replica data volume
    size: 20Gi
    className: ""                  # defaults to the cluster's default StorageClass
  backupStorage:                   # per-replica volume for scheduled backups
    size: ""                       # required for a new release, unless `disableBackups` is true
    className: ""                  # preferably in a different failure domain than `storage`
  disableBackups: false            # accepts that a new release has no scheduled backups
  sharedStorage:                   # volume for the event log archive, shared by all replicas
    size: ""                       # if empty, each replica stores its own archive in `storage`
    className: ""
    accessMode: ReadWriteMany      # ReadWriteOnce is enough for one replica

  metrics:                         # Prometheus endpoint on the `metrics` port (9464), without TLS
    enabled: false
    allowedNetworks: [10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16]  # CIDRs that may scrape
    allowFrom: []                  # NetworkPolicy peers; if empty, all sources are allowed
    podMonitor:                    # needs the Prometheus Operator
      enabled: false
      labels: {}                   # labels that match your Prometheus's podMonitorSelector

  service:                         # LoadBalancer and NodePort create one Service per replica for external clients
    type: ClusterIP                # or LoadBalancer, NodePort
    annotations: {}
  allowFrom: []                    # NetworkPolicy peers; if empty, all sources are allowed

  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 2Gi}
  affinity: {}
  podAnnotations: {}
  extraEnv: []

# The chart deploys a three-member etcd cluster, unless `endpoints` is set or controller.settings.log.kind is sqlite.
etcd:
  endpoints: []                    # external etcd endpoints, such as etcd-1.example:2379
  tlsSecret: ""                    # a Secret with ca.crt, tls.crt and tls.key; generated on install by default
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
  tlsSecret: ""                    # a Secret with the HTTPS certificate (tls.crt and tls.key)
  signInSecret: ""                 # optional: a Secret with the OIDC client secret in the key client-secret
  caSecret: ""                     # optional: a Secret whose roots.pem verifies the controller; defaults to the controller's
  storage:                         # volume for the CA pins
    size: 1Gi
    className: ""
  # Console configuration; see docs/reference/settings.md#shared-console. The chart sets addresses and TLS paths.
  settings:
    public_url: ""                 # such as https://console.example.net
    # sign_in:
    #   issuer: https://login.example.net/realms/fleet
    #   client_id: souverix-region-a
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
annotations: {}                    # added to the StatefulSets and the Deployment
nodeSelector: {}
tolerations: []
# These three values can also be set under `controller`, `etcd` and `console`. A component's affinity replaces the
# global value, while its podAnnotations and extraEnv are merged with the global values.
affinity: {}
podAnnotations: {}
extraEnv: []                       # same format as a container's `env`
