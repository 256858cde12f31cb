policy:
  name: domains/zone-1/policies/nginx
  spec:
    components:
      nginx:
        updater: systemd
        targetVersion: "1.0"
        configuration:
          port: 8080
          hosts:
            shop.example: {text: the shop}
            docs.example: {text: the docs}
