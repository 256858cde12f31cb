# Runs a root controller, and a region with two replicas, a three-member etcd cluster and a console. See
# docs/deploy/automation.md.
#   docker compose up --detach --wait

name: souverix

x-container: &container
  image: ${SOUVERIX_IMAGE:-souverix}
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  tmpfs: [/tmp]
  restart: unless-stopped
  # Gives a controller time to transfer leadership and drain RPCs and sessions.
  stop_grace_period: 20s

x-ready: &ready
  interval: 30s
  timeout: 15s
  start_period: 60s
  start_interval: 5s

# For `docker compose exec region-a-1 souverixctl …`
x-operator: &operator
  SOUVERIX_SERVER: region-a-1:7400,region-a-2:7400
  SOUVERIX_SERVER_NAME: region-a.global.fleet.example
  SOUVERIX_TLS: /etc/souverix/operator

x-region: &region
  <<: *container
  environment: *operator
  depends_on:
    etcd-1: {condition: service_healthy}  # healthy once the cluster has a quorum
    register: {condition: service_completed_successfully}

x-etcd: &etcd
  <<: *container
  command: [etcd]
  depends_on: &after-setup
    setup: {condition: service_completed_successfully}
  healthcheck:
    <<: *ready
    test: [CMD, etcdctl, endpoint, health]
  environment: &etcd-settings
    ETCD_DATA_DIR: /var/lib/souverix/etcd
    ETCD_INITIAL_CLUSTER: etcd-1=https://etcd-1:2380,etcd-2=https://etcd-2:2380,etcd-3=https://etcd-3:2380
    ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
    ETCD_CLIENT_CERT_AUTH: "true"
    ETCD_TRUSTED_CA_FILE: /etc/souverix/ca.crt
    ETCD_CERT_FILE: /etc/souverix/tls.crt
    ETCD_KEY_FILE: /etc/souverix/tls.key
    ETCD_PEER_CLIENT_CERT_AUTH: "true"
    ETCD_PEER_TRUSTED_CA_FILE: /etc/souverix/ca.crt
    ETCD_PEER_CERT_FILE: /etc/souverix/tls.crt
    ETCD_PEER_KEY_FILE: /etc/souverix/tls.key
    ETCD_QUOTA_BACKEND_BYTES: "8589934592"
    ETCD_AUTO_COMPACTION_MODE: revision
    ETCD_AUTO_COMPACTION_RETENTION: "10000"
    ETCDCTL_API: "3"
    ETCDCTL_ENDPOINTS: https://127.0.0.1:2379
    ETCDCTL_CACERT: /etc/souverix/ca.crt
    ETCDCTL_CERT: /etc/souverix/tls.crt
    ETCDCTL_KEY: /etc/souverix/tls.key

services:
  # Generates all keys, certificates and configuration files on the first start.
  setup:
    image: ${SOUVERIX_IMAGE:-souverix}
    command: [sh, /setup.sh]
    user: root
    network_mode: none
    volumes:
      - ./setup.sh:/setup.sh:ro
      - global-config:/config/global
      - region-a-config:/config/region-a
      - etcd-config:/config/etcd
      - console-config:/config/console

  etcd-1:
    <<: *etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd-1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd-1:2380
      ETCD_ADVERTISE_CLIENT_URLS: https://etcd-1:2379
    volumes: ["etcd-config:/etc/souverix:ro", "etcd-1:/var/lib/souverix"]

  etcd-2:
    <<: *etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd-2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd-2:2380
      ETCD_ADVERTISE_CLIENT_URLS: https://etcd-2:2379
    volumes: ["etcd-config:/etc/souverix:ro", "etcd-2:/var/lib/souverix"]

  etcd-3:
    <<: *etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd-3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://etcd-3:2380
      ETCD_ADVERTISE_CLIENT_URLS: https://etcd-3:2379
    volumes: ["etcd-config:/etc/souverix:ro", "etcd-3:/var/lib/souverix"]

  global:
    <<: *container
    command: [souverix-controller, run, --config, /etc/souverix/global.toml]
    depends_on: *after-setup
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, /etc/souverix/global.toml]
    volumes: ["global-config:/etc/souverix", "global:/var/lib/souverix"]

  # Registers the region as a child of global, and exits.
  register:
    <<: *container
    restart: "no"
    command: [sh, /register.sh]
    depends_on:
      global: {condition: service_healthy}
    healthcheck: {disable: true}
    volumes: ["./register.sh:/register.sh:ro", "global-config:/etc/souverix:ro", "global:/var/lib/souverix"]

  region-a-1:
    <<: *region
    command: [souverix-controller, run, --config, /etc/souverix/region-a-1.toml]
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, /etc/souverix/region-a-1.toml]
    ports: ["${SOUVERIX_LISTEN:-127.0.0.1}:7400:7400", "${SOUVERIX_LISTEN:-127.0.0.1}:7444:7444"]
    volumes: [&region-config "region-a-config:/etc/souverix", &etcd-tls "etcd-config:/etc/etcd:ro", "region-a:/var/lib/souverix"]

  region-a-2:
    <<: *region
    command: [souverix-controller, run, --config, /etc/souverix/region-a-2.toml]
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, /etc/souverix/region-a-2.toml]
    ports: ["${SOUVERIX_LISTEN:-127.0.0.1}:7410:7400", "${SOUVERIX_LISTEN:-127.0.0.1}:7454:7444"]
    volumes: [*region-config, *etcd-tls, "region-a:/var/lib/souverix"]

  # The console has no client certificate of its own. It acts on behalf of signed-in users.
  console:
    <<: *container
    depends_on: *after-setup
    command: [souverix-console, run, --config, /etc/souverix/console.toml]
    healthcheck:
      <<: *ready
      test: [CMD, openssl, s_client, -connect, "127.0.0.1:8443", -verify_return_error, -CAfile, /etc/souverix/console.crt]
    ports: ["127.0.0.1:8443:8443"]
    # /var/tmp holds bundles while users upload or download them.
    volumes: ["console-config:/etc/souverix:ro", "console:/var/lib/souverix-console", /var/tmp]

  # Prints a console sign-in URL for the operator: docker compose run --rm login
  login:
    <<: *container
    profiles: [login]
    restart: "no"
    command: [souverixctl, auth, login, "https://localhost:8443"]
    network_mode: service:console
    environment:
      <<: *operator
      SSL_CERT_FILE: /etc/souverix/console.crt
    healthcheck: {disable: true}
    volumes: [*region-config]

volumes:
  global-config:
  region-a-config:
  etcd-config:
  console-config:
  console:
  etcd-1:
  etcd-2:
  etcd-3:
  global:
  region-a:
