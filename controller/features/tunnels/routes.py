"""Authorizes tunnels and selects their next hop. Every controller on the route does so independently."""

from typing import NamedTuple

from grpc import StatusCode

from controller.auth.caller import Caller
from controller.auth.scope import UNKNOWN_DOMAIN
from controller.errors.exceptions import AccessDenied, DataRestricted
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.state_view import exists, find_node_placement
from controller.nodelink.incidents import is_isolated
from controller.nodelink.link import Link
from controller.rpc.host import Host
from federation.state.data_policy import BLOBS, PAYLOADS, restricting_domain
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest


class NextHop(NamedTuple):
    """The controller, relay or node that must attach to a tunnel, identified by its principal and issuing domain."""

    principal: str
    issued_by: str
    #: The node's link, or None if the next hop is a controller.
    link: Link | None = None

    @property
    def name(self) -> str:
        """The ID of the controller, relay or node."""
        return self.principal.partition(":")[2]


def get_tunnel_method(request: TunnelRequest) -> str:
    """Returns the full name of the RPC method that opened a tunnel."""
    return f"/souverix.v1.TunnelService/{'ReadLogs' if request.HasField('logs') else 'ForwardPort'}"


class TunnelRouter:
    """Routes tunnels from this controller towards nodes."""

    def __init__(self, host: Host) -> None:
        self._host, self._state = host, host.replica.state
        self._controller = host.config.controller

    def find_domain(self, node: str) -> str:
        """Returns a node's domain, or `UNKNOWN_DOMAIN` if the node does not exist."""
        placement = find_node_placement(self._state, f"nodes/{node}")
        if placement is None or not exists(self._state, placement.domain, f"nodes/{node}"):
            return UNKNOWN_DOMAIN
        return placement.domain

    def next_hop(self, request: TunnelRequest, caller: Caller) -> NextHop:
        """Authorizes a tunnel and returns its next hop. Raises `AccessDenied` or `TunnelError`."""
        try:
            return self._next_hop(request, caller)
        except AccessDenied as error:
            # Used in the audit entry for the denial.
            error.metadata["subject"] = f"nodes/{request.node}"
            raise

    def _next_hop(self, request: TunnelRequest, caller: Caller) -> NextHop:
        authorizer, table = self._host.replica.authorizer, self._state.authority
        node, domain, method = request.node, request.domain, get_tunnel_method(request)
        authorizer.check_domain(method, caller, domain)
        if not table.is_within(domain, self._controller.domain):
            message = f"node {node} not found in the subtree of {self._controller.id}"
            raise TunnelError(message, StatusCode.NOT_FOUND)
        if self.find_domain(node) != domain:
            raise TunnelError(f"node {node} is not in domain {domain} according to {self._controller.id}")
        self._check_data_policy(request, caller)
        if delivering_controller(table, domain) == self._controller.id:
            return self._route_to_node(request)
        route = [delivering_controller(table, ancestor) for ancestor in table.get_path(domain) or ()]
        downstream = (
            controller for controller in route[route.index(self._controller.id) :] if controller != self._controller.id
        )
        return self._route_to_child(next(downstream) or "", node)

    def _check_data_policy(self, request: TunnelRequest, caller: Caller) -> None:
        """Raises `DataRestricted` if a data policy forbids the tunnel.

        Streamed logs are restricted like collected logs, which are blobs. A port can carry both blobs and payloads.
        """
        transit_domains = [self._state.authority.find_domain_served_by(controller) or "" for controller in caller.via]
        for kind in (BLOBS,) if request.HasField("logs") else (BLOBS, PAYLOADS):
            for reader_domain in (
                self._controller.domain,
                caller.issued_by or self._controller.domain,
                *transit_domains,
            ):
                if restricted_by := restricting_domain(self._state, kind, request.domain, reader_domain):
                    raise DataRestricted(
                        f"data from {request.node} is restricted to {restricted_by} by its data policy; "
                        f"connect to the controller of {restricted_by} with a certificate or token issued by "
                        "that domain",
                        principal=caller.principal,
                        domain=restricted_by,
                    )

    def _route_to_child(self, child: str, node: str) -> NextHop:
        driver = self._host.links.children.get(child)
        if driver is None or driver.closed or driver.session.peer_hello.sync_interval_ms:
            raise TunnelError(
                f"cannot reach {node}: {self._controller.id} has no continuous link to {child}, which is "
                f"disconnected, air-gapped or syncs on a schedule; connect to {child} directly"
            )
        return NextHop(f"controller:{child}", driver.session.peer_domain)

    def _route_to_node(self, request: TunnelRequest) -> NextHop:
        node, link = request.node, self._host.node_links.links.get(request.node)
        if link is None or not link.is_open:
            raise TunnelError(f"{node} is not connected to {self._controller.id}")
        if link.connect_interval_s:
            raise TunnelError(f"cannot open a tunnel: {node} connects to {self._controller.id} only at intervals")
        if not link.supports_tunnels:
            raise TunnelError(f"the agent of {node} does not accept tunnels", StatusCode.FAILED_PRECONDITION)
        if request.HasField("port") and is_isolated(self._state, request.domain, node):
            message = (
                f"{node} is quarantined or otherwise isolated at {self._controller.id}, so port forwarding is "
                "disabled; only its logs can be read"
            )
            raise TunnelError(message, StatusCode.FAILED_PRECONDITION)
        owner = link.certificate_owner
        principal, issued_by = (owner.principal, owner.domain) if owner else (f"node:{node}", "")
        if not link.relay:
            return NextHop(principal, issued_by, link)
        return NextHop(f"relay:{link.relay}", issued_by, link)
