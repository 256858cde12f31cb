"""TunnelService: relays tunnels that are opened by this controller's clients or forwarded by its parent."""

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from grpc import StatusCode

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied, ServiceError
from controller.features.tunnels.auditing import CALLER_DISCONNECTED, audit_tunnel
from controller.features.tunnels.routes import NextHop, TunnelRouter, get_tunnel_method
from controller.rpc.host import Host
from controller.rpc.request_fields import check_times, reject_unknown_fields
from controller.rpc.services import ServicePart
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.driver import SessionDriver
from controller.sync.parent_tls import tls_to_parent
from souverix.agent.v1 import nodelink_pb2, tunnel_link_pb2
from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.internal.v1 import sync_pb2
from souverix.tasks import first_done, spawn
from souverix.trust.principals import is_principal
from souverix.tunnels.attaching import Attacher
from souverix.tunnels.frames import TunnelError, TunnelStream
from souverix.tunnels.hop import MAX_TUNNELS, Hop, ServedStream, read_first_request
from souverix.v1 import tunnel_pb2
from souverix.v1.tunnel_pb2 import TunnelRequest

#: Maximum number of tunnels per principal, so that one user cannot exhaust the controller's limit.
MAX_TUNNELS_PER_CALLER = MAX_TUNNELS // 4

#: Maximum number of tunnels per principal and node: half of an agent's limit. A browser opens six connections per port.
MAX_TUNNELS_PER_CALLER_AND_NODE = 8

#: Seconds between reauthorizations of an open tunnel. Polling catches every way in which access can be revoked.
CHECK_INTERVAL_S = 0.25

#: Maximum length of a node, port or log name, in characters. A log name can be a file path.
MAX_NAME_LENGTH = 256

ID_BYTES = 16

_NEXT_STEP = "check the node's connectivity with `souverixctl describe node`"
_NOT_FOUND_STEP = "check the name; ports and log files must be listed in the agent's configuration"


class _PendingTunnel(NamedTuple):
    node: str
    next_hop: NextHop
    stream: asyncio.Future[ServedStream]


class TunnelService(ServicePart):
    """Implements the TunnelService and TunnelLinkService RPCs."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._host, self._routes, self._id = host, TunnelRouter(host), host.config.controller.id
        self._attacher = Attacher(self._id, partial(tls_to_parent, host.replica), host.carry)
        self._pending_tunnels: dict[bytes, _PendingTunnel] = {}
        self._open_by_caller = Counter[tuple[str, str]]()
        self._open_to_node = Counter[tuple[str, str, str]]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False

    def read_logs(self, requests: AsyncIterator[Any], caller: Caller) -> AsyncIterator[Any]:
        """Streams a node's log through a tunnel."""
        return self._serve_caller(requests, caller, "logs", tunnel_pb2.ReadLogsResponse)

    def forward_port(self, requests: AsyncIterator[Any], caller: Caller) -> AsyncIterator[Any]:
        """Forwards a connection to a node's local port through a tunnel."""
        return self._serve_caller(requests, caller, "port", tunnel_pb2.ForwardPortResponse)

    async def attach_tunnel(
        self, requests: AsyncIterator[tunnel_link_pb2.AttachTunnelRequest], caller: Caller
    ) -> AsyncGenerator[tunnel_link_pb2.AttachTunnelResponse]:
        """Accepts the next hop's connection for a pending tunnel. Without TLS, the tunnel ID is its only credential.

        Raises `ServiceError` (converted from `TunnelError`) if the request does not match a pending tunnel.
        """
        with _convert_tunnel_errors():
            first_request = await read_first_request(requests)
            pending_tunnel = self._pending_tunnels.get(first_request.id)
            if (
                pending_tunnel is None
                or pending_tunnel.stream.done()
                or pending_tunnel.node != first_request.node
                or (caller.issued_by and (caller.principal, caller.issued_by) != pending_tunnel.next_hop[:2])
            ):
                raise TunnelError("no pending tunnel matches this ID and caller", StatusCode.NOT_FOUND)
        disconnect_message = f"{self._id} lost its connection to {pending_tunnel.next_hop.name}"
        pending_tunnel.stream.set_result(downstream := ServedStream(requests, disconnect_message))
        async with aclosing(downstream.responses(tunnel_link_pb2.AttachTunnelResponse)) as responses:
            async for response in responses:
                yield response

    def handle_parent_request(self, driver: SessionDriver, request: TunnelRequest) -> None:
        """Handles a tunnel request from the parent by connecting back to it.

        Invalid and excess requests are dropped silently, because sending a rejection would also use up a connection.
        """
        peer = driver.session.peer
        is_valid = request.via[-1:] == [peer] and is_principal(request.principal)
        if driver.is_child or not is_valid or len(self._tasks) >= 2 * MAX_TUNNELS:
            return
        caller = Caller(
            request.principal,
            f"controller:{peer}",
            via=tuple(request.via),
            issued_by=request.issued_by,
            groups=tuple(request.groups),
            justification=request.justification,
            client=request.client,
        )
        addresses = list(dict.fromkeys((driver.address, *self._host.links.parent_addresses.current)))
        serve = partial(self._serve_parent, request, caller)
        attachment = self._attacher.attach(addresses, request.node, request.id, serve)
        self._track(spawn(attachment, on_failure=None))

    async def stop(self) -> None:
        """Closes all tunnels while the audit log is still writable."""
        self._is_stopping = True
        await cancel_and_wait(*self._tasks)

    async def _serve_caller(
        self, requests: AsyncIterator[Any], caller: Caller, target: str, response: Callable[..., Any]
    ) -> AsyncGenerator[Any]:
        """Opens a tunnel for a client's RPC, and streams the node's responses back."""
        with _convert_tunnel_errors():
            first_request = await read_first_request(requests)
            reject_unknown_fields(first_request)
            check_times(first_request)
            self._replica.require_leader()
            node = first_request.node.removeprefix("nodes/")
            request = TunnelRequest(
                node=node,
                domain=self._routes.find_domain(node),
                principal=caller.principal,
                issued_by=caller.issued_by,
                groups=caller.groups,
                justification=caller.justification,
                client=caller.client,
                **{target: getattr(first_request, target)},
            )
            upstream = ServedStream(requests, CALLER_DISCONNECTED)
            # A separate task can close the tunnel even while the caller is not reading.
            task = asyncio.create_task(self._run_tunnel(request, caller, upstream))
            self._track(task)
            task.add_done_callback(lambda _: upstream.close())
            try:
                async for message in upstream.responses(response):
                    yield message
                if task.cancelled():
                    raise TunnelError(f"{self._id} is shutting down")
                task.result()
            finally:
                await cancel_and_wait(task)

    async def _serve_parent(self, request: TunnelRequest, caller: Caller, upstream: TunnelStream) -> None:
        try:
            await self._run_tunnel(request, caller, upstream)
        except AccessDenied as error:
            await self._host.local_calls.audit_denial(get_tunnel_method(request), caller, error)
            raise TunnelError(f"at {self._id}: {error}", StatusCode.PERMISSION_DENIED) from error

    async def _run_tunnel(self, request: TunnelRequest, caller: Caller, upstream: TunnelStream) -> None:
        """Authorizes, audits and relays one tunnel. Raises `AccessDenied` or `TunnelError`."""
        if max(map(len, (request.node, request.port, request.logs.component))) > MAX_NAME_LENGTH:
            message = f"node, port and log names must be at most {MAX_NAME_LENGTH} characters"
            raise TunnelError(message, StatusCode.INVALID_ARGUMENT)
        next_hop, hop = self._routes.next_hop(request, caller), Hop()
        caller_key = (caller.principal, caller.issued_by)
        if self._open_by_caller.total() >= MAX_TUNNELS or self._open_by_caller[caller_key] >= MAX_TUNNELS_PER_CALLER:
            message = (
                f"too many open tunnels on {self._id} (limit {MAX_TUNNELS} in total, {MAX_TUNNELS_PER_CALLER} "
                "per caller); close a tunnel and retry"
            )
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        # The node's own controller enforces this limit, because only it sees all tunnels to the node.
        node_key = (*caller_key, request.node)
        if next_hop.link is not None and self._open_to_node[node_key] >= MAX_TUNNELS_PER_CALLER_AND_NODE:
            message = (
                f"{caller.principal} has too many open tunnels to {request.node} (limit "
                f"{MAX_TUNNELS_PER_CALLER_AND_NODE}); close a tunnel and retry"
            )
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        # Audit entries are not replicated downstream, so the node's controller writes its own.
        is_audited = not caller.via or next_hop.link is not None
        self._open_by_caller[caller_key] += 1
        self._open_to_node[node_key] += 1
        try:
            async with (
                audit_tunnel(self._replica, request, caller, hop, lambda: self._is_stopping)
                if is_audited
                else nullcontext()
            ):
                await first_done(
                    self._forward(request, caller, next_hop, partial(hop.run, upstream)),
                    self._monitor_route(request, caller, next_hop),
                )
        finally:
            self._open_by_caller -= Counter([caller_key])
            self._open_to_node -= Counter([node_key])

    def _check_route(self, request: TunnelRequest, caller: Caller, next_hop: NextHop) -> None:
        if self._routes.next_hop(request, caller) != next_hop:
            raise TunnelError(f"the link from {self._id} towards {request.node} was closed")

    async def _monitor_route(self, request: TunnelRequest, caller: Caller, next_hop: NextHop) -> None:
        """Periodically reauthorizes a tunnel, and raises an error once access is revoked or the route changes."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._check_route(request, caller, next_hop)

    async def _forward(
        self,
        request: TunnelRequest,
        caller: Caller,
        next_hop: NextHop,
        run: Callable[[ServedStream], Coroutine[Any, Any, None]],
    ) -> None:
        """Asks the next hop to connect back to this controller, then relays the tunnel over that connection."""
        self._check_route(request, caller, next_hop)  # Check again, because writing the audit entry took time.
        tunnel_id, stream_future = secrets.token_bytes(ID_BYTES), asyncio.Future[ServedStream]()
        self._pending_tunnels[tunnel_id] = _PendingTunnel(request.node, next_hop, stream_future)
        try:
            self._send_request(next_hop, request, tunnel_id)
            await asyncio.wait([stream_future], timeout=STALL_TIMEOUT_S)
            if not stream_future.done():
                raise TunnelError(
                    f"{next_hop.name} did not connect to {self._id} within {STALL_TIMEOUT_S:g}s; check its log"
                )
            await run(stream_future.result())
        finally:
            del self._pending_tunnels[tunnel_id]
            if stream_future.done():
                stream_future.result().close()
            if next_hop.link is not None and next_hop.link.relay:
                next_hop.link.send(nodelink_pb2.ConnectResponse(tunnel=TunnelRequest(id=tunnel_id)))

    def _send_request(self, next_hop: NextHop, request: TunnelRequest, id: bytes) -> None:
        forwarded_request = TunnelRequest()
        forwarded_request.CopyFrom(request)
        forwarded_request.id = id
        forwarded_request.role_checked |= self._replica.authorizer.enforced
        if next_hop.link is None:
            forwarded_request.via.append(self._id)
            self._host.links.children[next_hop.name].send(sync_pb2.Frame(tunnel=forwarded_request))
            return
        for field in ("issued_by", "groups", "via", "domain", "justification", "client"):
            forwarded_request.ClearField(field)
        next_hop.link.send(nodelink_pb2.ConnectResponse(tunnel=forwarded_request))

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


@contextmanager
def _convert_tunnel_errors() -> Iterator[None]:
    try:
        yield
    except TunnelError as error:
        is_missing = error.code == StatusCode.NOT_FOUND
        metadata = {"next_step": _NOT_FOUND_STEP if is_missing else _NEXT_STEP}
        raise ServiceError(error.code, "TUNNEL_FAILED", str(error), metadata) from error
