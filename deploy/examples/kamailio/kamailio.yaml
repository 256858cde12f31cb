policy:
  name: domains/zone-1/policies/kamailio
  spec:
    components:
      kamailio:
        updater: systemd
        targetVersion: "1.0"
        configuration:
          listen: udp:0.0.0.0:5060
          password: !secret change-me
          max_expires_s: 600
