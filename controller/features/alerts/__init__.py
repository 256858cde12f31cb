"""Exports attention items to webhooks and audit entries to syslog."""

from controller.features.alerts.audit_export import AuditExport
from controller.features.alerts.receivers import Export, SupervisedExport
from controller.features.attention.feed import AttentionFeed
from controller.rpc.host import Host
from controller.telemetry.catalogue import RECONCILE_ERRORS

# Imported lazily, so that controllers without webhooks do not load the HTTP client.
lazy from controller.features.alerts.webhooks import Webhook


def install(host: Host) -> None:
    """Starts the configured exports. Webhooks require the `attention` feature.

    Raises `ConfigError` if a secret or certificate file cannot be loaded.
    """
    replica, config = host.replica, host.config
    exports: list[Export] = []
    if config.audit_receiver is not None:
        exports.append(AuditExport(replica, config.audit_receiver))
    if config.webhooks:
        exports += (Webhook(replica, host.get(AttentionFeed), section) for section in config.webhooks)
    for export in exports:
        supervised_export = SupervisedExport(export, replica.telemetry.instrument(RECONCILE_ERRORS))
        host.run_on_leader(supervised_export, needs_signing_key=False)
        host.add_gauges(supervised_export.gauges)
