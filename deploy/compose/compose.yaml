# Runs a federation of three levels, global > region-a > zone-a1, and a console. See docs/deploy/automation.md.
#   docker compose up --detach --wait

name: souverix

x-container: &container
  image: ${SOUVERIX_IMAGE:-souverix}
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  tmpfs: [/tmp]
  working_dir: /var/lib/souverix

# A container that keeps running.
x-server: &server
  <<: *container
  restart: unless-stopped
  # Gives a controller time to drain RPCs and sessions.
  stop_grace_period: 20s

x-ready: &ready
  interval: 30s
  timeout: 15s
  start_period: 60s
  start_interval: 5s

# A container that runs one command as the administrator, and exits.
x-task: &task
  <<: *container
  healthcheck: {disable: true}
  environment:
    SOUVERIX_SERVER: global:7443
    SOUVERIX_SERVER_NAME: global.fleet.example
    SOUVERIX_TLS: /etc/souverix/admin
    SSL_CERT_FILE: /etc/souverix/console.crt

x-mounts:
  - &admin admin:/etc/souverix
  - &federation ./federation:/federation:ro
  - &join ./join.sh:/join.sh:ro

services:
  init:
    <<: *task
    command: [sh, /init.sh]
    network_mode: none
    volumes:
      - ./init.sh:/init.sh:ro
      - *admin
      - global:/var/lib/souverix
      - console:/var/lib/souverix-console
      - offline:/var/lib/souverix-offline

  global:
    <<: *server
    command: [souverix-controller, run, --config, global.toml]
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, global.toml]
    depends_on:
      init: {condition: service_completed_successfully}
    volumes: ["global:/var/lib/souverix"]

  join-region-a:
    <<: *task
    command: [sh, /join.sh, region-a, global]
    depends_on:
      global: {condition: service_healthy}
    volumes: [*join, *admin, *federation, "region-a:/var/lib/souverix"]

  region-a:
    <<: *server
    command: [souverix-controller, run, --config, region-a.toml]
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, region-a.toml]
    depends_on:
      join-region-a: {condition: service_completed_successfully}
    volumes: ["region-a:/var/lib/souverix"]

  join-zone-a1:
    <<: *task
    command: [sh, /join.sh, zone-a1, region-a]
    depends_on:
      region-a: {condition: service_healthy}
    volumes: [*join, *admin, *federation, "zone-a1:/var/lib/souverix"]

  zone-a1:
    <<: *server
    command: [souverix-controller, run, --config, zone-a1.toml]
    healthcheck:
      <<: *ready
      test: [CMD, souverix-controller, health, --config, zone-a1.toml]
    depends_on:
      join-zone-a1: {condition: service_completed_successfully}
    ports: ["${SOUVERIX_LISTEN:-127.0.0.1}:7443:7443", "${SOUVERIX_LISTEN:-127.0.0.1}:7444:7444"]
    volumes: ["zone-a1:/var/lib/souverix"]

  # The console has no client certificate of its own. It acts on behalf of signed-in users.
  console:
    <<: *server
    command: [souverix-console, run, --config, /console.toml]
    working_dir: /var/lib/souverix-console
    healthcheck:
      <<: *ready
      test: [CMD, openssl, s_client, -connect, "127.0.0.1:8443", -verify_return_error, -CAfile, console.crt]
    depends_on:
      init: {condition: service_completed_successfully}
    ports: ["127.0.0.1:8443:8443"]
    # /var/tmp holds bundles while users upload or download them.
    volumes: ["./console.toml:/console.toml:ro", "console:/var/lib/souverix-console", /var/tmp]

  # docker compose run --rm souverixctl get controllers
  souverixctl: &cli
    <<: *task
    profiles: [cli]
    entrypoint: [souverixctl]
    # The output can contain tokens.
    logging: {driver: none}
    volumes: [*admin, *federation]

  # Prints a console sign-in URL: docker compose run --rm login
  login:
    <<: *cli
    command: [auth, login, "https://localhost:8443"]
    network_mode: service:console

volumes:
  # Each controller's configuration, keys, event log and backups.
  global:
  region-a:
  zone-a1:
  console:
  # The administrator's certificate and key.
  admin:
  # The root keys and the backup decryption key. Only `init` mounts this volume.
  offline:
