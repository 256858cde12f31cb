galaxy_info:
  author: The Souverix maintainers
  description: Sets up the controllers of a Souverix region, and the agents of its hosts
  license: none
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm]
dependencies: []
