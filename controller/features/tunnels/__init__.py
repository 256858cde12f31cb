"""Tunnels to nodes, for their logs and their local ports."""

from __future__ import annotations

from controller.features.tunnels.api import Tunnels
from controller.rpc.host import Host
from souverix.v1 import tunnel_pb2


def install(host: Host) -> None:
    """Serves tunnels for callers, and for the parent."""
    tunnels = Tunnels(host)
    host.serve(tunnel_pb2, tunnels)
    host.links.on_tunnel = tunnels.requested
    host.on_stop(tunnels.stop)
