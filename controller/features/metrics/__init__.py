"""Reads the gauges of the replica, and those that features add with `Host.add_gauges`."""

from __future__ import annotations

from controller.features.metrics.gauges import Gauges
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Reads the gauges regularly, if metrics are on."""
    if host.replica.telemetry.is_on:
        host.run_always(Gauges(host.replica, host.links, host.node_links.links, host.gauge_readers))
