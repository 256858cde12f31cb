"""Outage reports: the changes made on both sides of a partition, the resulting conflicts, and unfinished work."""

from controller.features.outages.api import OutageService
from controller.features.peers.api import ControllerService
from controller.rpc.host import Host
from souverix.v1 import outage_pb2


def install(host: Host) -> None:
    """Registers OutageService."""
    host.serve(outage_pb2, OutageService(host.replica, lambda: host.get(ControllerService)))
