# Site configuration. `make docs` copies this file into build/docs, beside the written and the generated pages, and builds it there.
site_name: Souverix
site_description: A control plane for fleets whose nodes and controllers are never all online at once
docs_dir: pages
site_dir: site

# The site works offline, and loads nothing from other hosts.
use_directory_urls: false
plugins: [search, offline]
extra:
  generator: false
  polyfills: [vendor/iframe-worker.js]
theme:
  custom_dir: theme
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Get started:
      - README.md
      - start/overview.md
      - start/install.md
      - start/quick-start.md
  - Concepts:
      - concepts/architecture.md
      - concepts/sync.md
      - concepts/twins.md
      - known-limitations.md
  - Deploy:
      - deploy/sizing.md
      - deploy/controllers.md
      - deploy/high-availability.md
      - deploy/nodes.md
      - deploy/console.md
      - deploy/automation.md
  - Use:
      - use/cli.md
      - use/console.md
      - use/api.md
      - use/api-credentials.md
      - use/commands.md
      - use/scripts.md
      - use/policies.md
      - use/secrets.md
      - use/gitops.md
      - use/applications.md
      - use/rollouts.md
      - use/safeguards.md
      - use/conflicts.md
      - use/air-gap.md
      - use/air-gap-images.md
      - use/kafka.md
  - Security:
      - security/threat-model.md
      - security/rbac.md
      - security/certificates.md
      - security/signing-keys.md
      - security/compromise.md
      - security/audit.md
      - security/supply-chain.md
      - security/vulnerabilities.md
      - security/hardware.md
      - security/hsm.md
  - Operate:
      - operate/monitoring.md
      - operate/disaster-recovery.md
      - operate/root-recovery.md
      - operate/upgrades.md
      - operate/domains.md
      - operate/troubleshooting.md
  - Reference:
      - Commands:
          - reference/commands/README.md
          - reference/commands/souverixctl.md
          - reference/commands/souverix-controller.md
          - reference/commands/souverix-node.md
          - reference/commands/souverix-console.md
          - reference/commands/souverix-export.md
          - reference/commands/souverix-fleetsim.md
      - API: reference/api/README.md
      - reference/api-conventions.md
      - reference/python-client.md
      - reference/settings.md
      - reference/queries.md
      - reference/node-fields.md
      - reference/updaters.md
      - reference/policies.md
      - reference/twins.md
      - reference/resource-files.md
      - reference/input-files.md
      - reference/commands.md
      - reference/scripts.md
      - reference/certificates.md
      - reference/hardware.md
      - reference/rollouts.md
      - reference/supply-chain.md
      - reference/domains.md
      - reference/disaster-recovery.md
      - reference/restore-holds.md
      - reference/backlog-holds.md
      - reference/bundles.md
      - reference/console.md
      - reference/opportunistic-connections.md
      - reference/test-suites.md
      - reference/errors.md
      - reference/log-lines.md
      - reference/metrics.md
      - reference/state-machines.md
      - reference/waits.md
      - reference/attention-kinds.md
      - reference/generated.md
  - Design:
      - design/federation.md
      - design/fleet.md
      - design/security.md
      - design/sync-protocol.md
      - design/node-protocol.md
      - design/requirements.md
  - Develop:
      - develop/code.md
      - develop/testing.md
      - develop/benchmarks.md
