"""For each outage of a domain: what both sides decided meanwhile, what conflicted, and what is still open."""

from __future__ import annotations

from controller.features.outages.api import OutageService
from controller.features.peers.api import ControllerService
from controller.rpc.host import Host
from souverix.v1 import outage_pb2


def install(host: Host) -> None:
    """Serves outages and their reports."""
    host.serve(outage_pb2, OutageService(host.replica, lambda: host.get(ControllerService)))
