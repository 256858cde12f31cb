"""Sends attention items and audit entries to receivers outside the federation."""

from __future__ import annotations

from controller.features.alerts.audit_export import AuditExport
from controller.features.alerts.receivers import Export, SupervisedExport
from controller.features.attention.feed import AttentionFeed
from controller.rpc.host import Host
from controller.telemetry.catalogue import RECONCILE_ERRORS


def install(host: Host) -> None:
    """Runs the configured exports. Webhooks need the feature `attention`. Raises `ConfigError` for an unusable file."""
    replica, config = host.replica, host.config
    exports: list[Export] = []
    if config.audit_receiver is not None:
        exports.append(AuditExport(replica, config.audit_receiver))
    if config.webhooks:
        # Most controllers have none, and need no HTTP client.
        from controller.features.alerts.webhooks import Webhook

        exports += (Webhook(replica, host.get(AttentionFeed), each) for each in config.webhooks)
    for export in exports:
        supervised = SupervisedExport(export, replica.telemetry.instrument(RECONCILE_ERRORS))
        host.run_on_leader(supervised, needs_signing_key=False)
        host.add_gauges(supervised.gauges)
