# The site. `make docs` copies this file into build/docs, beside the written and the generated pages, and builds it there.
site_name: Souverix
site_description: A control plane for fleets whose nodes and controllers are never all online at once
docs_dir: pages
site_dir: site

# The site works from a disk, and loads nothing from other hosts.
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
  - Start:
      - README.md
      - start/what-it-is.md
      - start/quick-start.md
      - start/tour.md
      - start/by-hand.md
      - start/first-rollout.md
      - start/production.md
  - How to:
      - Install:
          - how-to/install-packages.md
          - how-to/install-with-ansible.md
          - how-to/build-a-machine-image.md
          - how-to/run-in-containers.md
          - how-to/run-on-kubernetes.md
          - how-to/add-a-controller.md
          - how-to/deploy-a-controller.md
          - how-to/add-replicas.md
          - how-to/run-replicas.md
          - how-to/run-an-agent.md
          - how-to/connect-at-intervals.md
          - how-to/run-a-relay.md
          - how-to/simulate-a-fleet.md
      - Tools:
          - how-to/use-the-command-line.md
          - how-to/list-and-watch.md
          - how-to/use-the-console.md
          - how-to/share-the-console.md
          - how-to/use-the-python-client.md
          - how-to/manage-the-fleet-as-files.md
      - Nodes:
          - how-to/enroll-machines.md
          - how-to/declare-desired-state.md
          - how-to/tune-drift.md
          - how-to/send-commands.md
          - how-to/report-events.md
          - how-to/explore-the-graph.md
          - how-to/quarantine-by-rule.md
          - how-to/release-a-node.md
          - how-to/decommission-a-node.md
      - Software:
          - how-to/manage-components.md
          - how-to/fall-back.md
          - how-to/write-an-updater.md
          - how-to/publish-artifacts.md
          - how-to/import-images.md
          - how-to/limit-downloads.md
          - how-to/use-a-proxy.md
          - how-to/roll-out-a-version.md
          - how-to/undo-a-rollout.md
          - how-to/set-maintenance-windows.md
          - how-to/require-approval.md
          - how-to/use-secrets.md
          - how-to/verify-artifacts.md
          - how-to/pin-signers.md
          - how-to/change-pins.md
          - how-to/find-affected-nodes.md
          - how-to/attest-nodes.md
      - Federation:
          - how-to/configure-sync.md
          - how-to/sync-by-file.md
          - how-to/deliver-an-image-over-an-air-gap.md
          - how-to/move-a-site.md
          - how-to/limit-child-domains.md
          - how-to/keep-data-in-a-domain.md
          - how-to/resolve-conflicts.md
          - how-to/change-autonomy.md
          - how-to/transfer-authority.md
          - how-to/retire-a-zone.md
      - Security:
          - how-to/create-authorities.md
          - how-to/grant-roles.md
          - how-to/sign-in-with-oidc.md
          - how-to/renew-certificates.md
          - how-to/revoke-certificates.md
          - how-to/replace-authorities.md
          - how-to/replace-the-root.md
          - how-to/recover-from-a-theft.md
          - how-to/replace-signing-keys.md
          - how-to/revoke-a-controller.md
          - how-to/rotate-the-root-key.md
          - how-to/verify-the-audit-log.md
      - Operate:
          - how-to/monitor.md
          - how-to/send-alerts.md
          - how-to/export-telemetry.md
          - how-to/export-audit-entries.md
          - how-to/report-availability.md
          - how-to/manage-disk-space.md
          - how-to/retain-history.md
          - how-to/back-up.md
          - how-to/restore.md
          - how-to/upgrade.md
          - how-to/upgrade-early-builds.md
          - how-to/update-souverix-by-the-fleet.md
          - how-to/troubleshoot.md
          - how-to/make-a-support-bundle.md
  - Concepts:
      - concepts/federation.md
      - concepts/conflicts.md
      - concepts/reads-and-writes.md
      - concepts/twins.md
      - concepts/declarations.md
      - concepts/connectivity.md
      - concepts/lifecycle.md
      - concepts/attention.md
      - concepts/reports.md
      - concepts/reconnecting.md
      - concepts/trust.md
      - concepts/authorization.md
      - concepts/threats.md
      - concepts/promises.md
      - concepts/performance.md
      - concepts/sizing.md
      - concepts/rollout-promises.md
      - concepts/rollout-comparison.md
  - Reference:
      - Commands:
          - reference/commands/README.md
          - reference/commands/souverixctl.md
          - reference/commands/souverix-controller.md
          - reference/commands/souverix-node.md
          - reference/commands/souverix-console.md
          - reference/commands/souverix-fleetsim.md
      - API: reference/api/README.md
      - reference/settings.md
      - reference/queries.md
      - reference/node-fields.md
      - reference/errors.md
      - reference/log-lines.md
      - reference/metrics.md
      - reference/state-machines.md
      - reference/attention-kinds.md
      - reference/audit-actions.md
      - reference/updaters.md
      - reference/package-queries.md
      - reference/artifact-verification.md
  - Develop:
      - develop/architecture.md
      - develop/code-index.md
      - develop/testing.md
      - develop/simulation.md
      - develop/benchmarks.md
      - Recipes:
          - develop/add-a-feature.md
          - develop/add-a-resource.md
          - develop/add-a-kind-of-event.md
          - develop/add-an-attention-kind.md
          - develop/add-a-reported-field.md
          - develop/change-the-contract.md
          - develop/write-docs.md
      - Protocol:
          - develop/protocol/events.md
          - develop/protocol/merge.md
          - develop/protocol/log.md
          - develop/protocol/sync.md
          - develop/protocol/sync-packets.md
          - develop/protocol/node-link.md
          - develop/protocol/relay-link.md
          - develop/protocol/slow-node-links.md
          - develop/protocol/signed-messages.md
          - develop/protocol/bundles.md
          - develop/protocol/example.md
      - Faults found:
          - develop/faults/README.md
          - develop/faults/replication.md
          - develop/faults/storage.md
          - develop/faults/supply-chain.md
          - develop/faults/interfaces.md
      - Requirements:
          - develop/requirements/README.md
          - develop/requirements/capabilities.md
          - develop/requirements/object-model.md
          - develop/requirements/fleet-fields.md
          - develop/requirements/service-fields.md
      - Decisions: decisions/README.md
