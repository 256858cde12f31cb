"""A node at the far end of a federation with TLS and RBAC: global, region, zone, relay, node."""

import json
import sys
from collections.abc import Mapping

from souverix.client import Client, Context
from souverix.trust.identity import Kind
from souverix.v1 import access_pb2, node_pb2, options_pb2
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT, REGION, ZONE, RELAY = "global", "region-a", "edge-zone-a1", "relay-1"
TREE = (
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(REGION, ROOT, kind="region", level="regional", log="sqlite"),
    DomainPlan(ZONE, REGION, log="sqlite"),
)
ROLES = {"logs": options_pb2.ROLE_LOG_READER, "ports": options_pb2.ROLE_PORT_FORWARDER}


def user_client(federation: LocalFederation, at: str = ROOT, user: str = "operator", of: str = ROOT) -> Client:
    """Returns a client for the controller of the domain `at`, as a user of the domain `of`."""
    tls = federation.certificates.leaf(of, Kind.USER, user)
    return Client(Context(server=federation.server(at), tls=str(tls)))


def ctl_command(federation: LocalFederation, user: str, at: str = ROOT, of: str = ROOT) -> list[str]:
    """Returns a `souverixctl` command prefix for the same arguments as `user_client`."""
    tls = federation.certificates.leaf(of, Kind.USER, user)
    return [sys.executable, "-P", "-m", "souverix.cli.main", "--server", federation.server(at), "--tls", str(tls)]


def grant_tunnel_roles(federation: LocalFederation, user: str) -> None:
    """Grants a user both tunnel roles in the zone (`USER-logs`, `USER-ports`), and waits until global has them."""
    with user_client(federation, ZONE) as zone, user_client(federation) as root:
        for name, role in ROLES.items():
            spec = access_pb2.RoleBindingSpec(role=role, members=[f"user:{user}"])
            response = zone.call(
                access_pb2.CreateRoleBindingRequest(domain=ZONE, binding_id=f"{user}-{name}", spec=spec)
            )
        request = access_pb2.ListRoleBindingsRequest(domain=ZONE)
        wait_until(lambda: response.binding.id in [binding.id for binding in root.call(request).bindings], "the roles")


def start_node(federation: LocalFederation, node: str, settings: Mapping[str, object], server: str = "") -> None:
    """Starts an agent behind the relay by default. Settings are keyed by dotted name."""
    file = federation.directory / f"{node}.toml"
    file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    federation.start_agent(ZONE, node, "--config", str(file), server=server or federation.relay_address(RELAY))


def wait_for_node(federation: LocalFederation, node: str) -> None:
    """Waits until global knows that a node is connected."""
    request = node_pb2.ListNodesRequest(filter="mode = LIVE")
    with user_client(federation) as root:
        wait_until(lambda: node in [node.id for node in root.call(request).nodes], node, 60)
