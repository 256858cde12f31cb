image:
  repository: registry.example/souverix
  tag: custom
  pullPolicy: Always
  pullSecrets: [registry]

controller:
  replicas: 3
  maintenance: false
  keySecret: region-a-keys
  caSecret: region-a-ca
  serverName: region-a.global.fleet.example
  proxySecret: proxy
  webhookSecret: webhooks
  s3Secret: s3
  settings:
    controller: {id: region-a-control, domain: region-a}
    trust: {root_public_key: abababababababababababababababababababababababababababababababab}
    parent: {controller: global-control, addresses: ["global.example:7400"]}
    access: {admins: ["user:alice"]}
  files: {notes.txt: an extra file}
  storage: {size: 30Gi, className: fast}
  backupStorage: {size: 40Gi, className: remote}
  sharedStorage: {size: 50Gi, className: shared, accessMode: ReadWriteMany}
  metrics:
    enabled: true
    allowedNetworks: [192.0.2.0/24]
    allowFrom: [{namespaceSelector: {matchLabels: {name: monitoring}}}]
    podMonitor: {enabled: true, labels: {release: prometheus}}
  service: {type: LoadBalancer, annotations: {example.com/pool: fleet}}
  allowFrom: [{ipBlock: {cidr: 198.51.100.0/24}}]
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 3Gi}
  affinity: {podAntiAffinity: {}}
  podAnnotations: {example.com/part: controller}
  extraEnv: [{name: PART, value: controller}]

etcd:
  storage: {size: 15Gi, className: local}
  resources:
    requests: {cpu: 200m, memory: 768Mi}
    limits: {memory: 5Gi}
  affinity: {podAffinity: {}}
  podAnnotations: {example.com/part: etcd}
  extraEnv: [{name: PART, value: etcd}]

console:
  enabled: true
  tlsSecret: console-tls
  signInSecret: console-sign-in
  caSecret: console-roots
  storage: {size: 2Gi, className: small}
  settings:
    public_url: https://console.example
    sign_in: {issuer: "https://login.example/realms/fleet", client_id: souverix-region-a}
  service: {type: NodePort, annotations: {example.com/pool: users}}
  resources:
    requests: {cpu: 75m, memory: 192Mi}
    limits: {memory: 640Mi}
  affinity: {podAffinity: {}, podAntiAffinity: {}}
  podAnnotations: {example.com/part: console}
  extraEnv: [{name: PART, value: console}]

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 20001
  runAsGroup: 20002
  fsGroup: 20003
  fsGroupChangePolicy: Always
  seccompProfile: {type: Unconfined}
annotations: {example.com/team: voice}
nodeSelector: {example.com/pool: control}
tolerations: [{key: dedicated, operator: Exists}]
podAnnotations: {example.com/site: lyon}
extraEnv: [{name: SITE, value: lyon}]
