galaxy_info:
  author: The Souverix maintainers
  description: Installs and configures the controllers and node agents of a Souverix federation
  license: none
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm]
dependencies: []
