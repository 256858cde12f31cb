"""Collects the replica's gauge metrics, including those that features register with `Host.add_gauges`."""

from controller.features.metrics.gauges import GaugeCollector
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Starts periodic gauge collection if metrics are enabled."""
    if host.replica.telemetry.is_on:
        host.run_always(GaugeCollector(host.replica, host.links, host.node_links.links, host.gauge_readers))
