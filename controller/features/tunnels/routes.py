"""Whether a tunnel is allowed now, and where it goes next. Each controller on its way decides that itself."""

from __future__ import annotations

from typing import NamedTuple

from grpc import StatusCode

from controller.auth.caller import Caller
from controller.auth.scope import UNKNOWN_DOMAIN
from controller.errors.exceptions import AccessDenied, DataRestricted
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.facts import exists, find_node_home
from controller.nodelink.incidents import is_isolated
from controller.nodelink.link import Link
from controller.rpc.host import Host
from federation.state.data_policy import BLOBS, PAYLOADS, restricting_domain
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest


class NextHop(NamedTuple):
    """Who must attach: the principal, and the domain that has issued its certificate."""

    principal: str
    issued_by: str
    #: The node's link. None: the next hop is a controller.
    link: Link | None = None

    @property
    def name(self) -> str:
        """Its id."""
        return self.principal.partition(":")[2]


def method_for(request: TunnelRequest) -> str:
    """Returns the full name of the method with which a tunnel was opened."""
    return f"/souverix.v1.TunnelService/{'ReadLogs' if request.HasField('logs') else 'ForwardPort'}"


class Routes:
    """The ways from one controller to nodes."""

    def __init__(self, host: Host) -> None:
        self._host, self._state = host, host.replica.state
        self._own = host.config.controller

    def domain_of(self, node: str) -> str:
        """Returns the domain in which a node lives, or `UNKNOWN_DOMAIN`."""
        home = find_node_home(self._state, f"nodes/{node}")
        if home is None or not exists(self._state, home.domain, f"nodes/{node}"):
            return UNKNOWN_DOMAIN
        return home.domain

    def next_hop(self, request: TunnelRequest, caller: Caller) -> NextHop:
        """Returns where a tunnel goes. Raises `AccessDenied` and `TunnelError`."""
        try:
            return self._next_hop(request, caller)
        except AccessDenied as error:
            error.metadata["subject"] = f"nodes/{request.node}"  # For the refusal's audit entry.
            raise

    def _next_hop(self, request: TunnelRequest, caller: Caller) -> NextHop:
        authorizer, table = self._host.replica.authorizer, self._state.authority
        node, domain, method = request.node, request.domain, method_for(request)
        authorizer.check_domain(method, caller, domain)
        if not table.is_within(domain, self._own.domain):
            message = f"{self._own.id} knows no node {node} in its domain or below"
            raise TunnelError(message, StatusCode.NOT_FOUND)
        if self.domain_of(node) != domain:
            raise TunnelError(f"at {self._own.id}, {node} is not a node of {domain} now")
        self._check_data_policy(request, caller)
        if delivering_controller(table, domain) == self._own.id:
            return self._to_node(request)
        above = [delivering_controller(table, each) for each in table.path_of(domain) or ()]
        below = (each for each in above[above.index(self._own.id) :] if each != self._own.id)
        return self._to_child(next(below) or "", node)

    def _check_data_policy(self, request: TunnelRequest, caller: Caller) -> None:
        """Logs are kept like collected ones, which are blobs. A port can carry any kind of data."""
        passed = [self._state.authority.domain_served_by(each) or "" for each in caller.via]
        for kind in (BLOBS,) if request.HasField("logs") else (BLOBS, PAYLOADS):
            for reader in (self._own.domain, caller.issued_by or self._own.domain, *passed):
                if keeper := restricting_domain(self._state, kind, request.domain, reader):
                    raise DataRestricted(
                        f"the data of {request.node} is kept in {keeper} by its data policy: ask the controller of "
                        f"{keeper}, with a certificate or token of that domain",
                        principal=caller.principal,
                        domain=keeper,
                    )

    def _to_child(self, child: str, node: str) -> NextHop:
        driver = self._host.links.children.get(child)
        if driver is None or driver.closed or driver.session.peer_hello.sync_interval_ms:
            raise TunnelError(
                f"{self._own.id} has no standing link to {child}, on the way to {node}: it is cut off, syncs "
                f"only at times, or is air-gapped; ask {child} itself"
            )
        return NextHop(f"controller:{child}", driver.session.peer_domain)

    def _to_node(self, request: TunnelRequest) -> NextHop:
        node, link = request.node, self._host.node_links.links.get(request.node)
        if link is None or not link.is_open:
            raise TunnelError(f"{node} is not connected to {self._own.id}")
        if link.connect_interval_s:
            raise TunnelError(f"{node} connects to {self._own.id} only at intervals")
        if not link.supports_tunnels:
            raise TunnelError(
                f"the agent of {node} does not accept tunnels", StatusCode.FAILED_PRECONDITION
            )
        if request.HasField("port") and is_isolated(self._state, request.domain, node):
            message = f"{node} is quarantined or otherwise isolated at {self._own.id}: only its logs can be read"
            raise TunnelError(message, StatusCode.FAILED_PRECONDITION)
        owner = link.certificate_owner
        principal, issued_by = (owner.principal, owner.domain) if owner else (f"node:{node}", "")
        if not link.relay:
            return NextHop(principal, issued_by, link)
        return NextHop(f"relay:{link.relay}", issued_by, link)
