policy:
  name: domains/zone-1/policies/redis
  spec:
    components:
      redis:
        updater: systemd
        targetVersion: "1.0"
        configuration:
          port: 6379
          password: !secret change-me
          maxmemory: {lyon: 64mb, oslo: 128mb} # selected by the node's `site` label
