galaxy_info:
  author: The Souverix maintainers
  description: Installs and configures the controller replicas and node agents of a Souverix region
  license: none
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm]
dependencies: []
