"""Tunnels to nodes, for log streaming and port forwarding."""

from controller.features.tunnels.api import TunnelService
from controller.rpc.host import Host
from souverix.agent.v1 import tunnel_link_pb2
from souverix.v1 import tunnel_pb2


def install(host: Host) -> None:
    """Registers the tunnel services, and the handler for tunnel requests from the parent controller."""
    tunnels = TunnelService(host)
    host.serve(tunnel_pb2, tunnels)
    host.serve(tunnel_link_pb2, tunnels, machines_only=True)
    host.links.on_tunnel = tunnels.handle_parent_request
    host.on_stop(tunnels.stop)
