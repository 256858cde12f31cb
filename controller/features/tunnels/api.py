"""The tunnels through one controller: those of its callers, and those that its parent asks for."""

from __future__ import annotations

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
from controller.features.tunnels.auditing import CALLER_LEFT, audited
from controller.features.tunnels.routes import NextHop, Routes, method_for
from controller.rpc.host import Host
from controller.rpc.request_fields import check_times, reject_unknown_fields
from controller.rpc.services import ServicePart
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.content.payloads import tls_to_parent
from controller.sync.driver import SessionDriver
from souverix.agent.v1 import nodelink_pb2
from souverix.dial.limits import STALL_TIMEOUT_S
from souverix.internal.v1 import sync_pb2
from souverix.tasks import first_done, spawn
from souverix.trust.principals import is_principal
from souverix.tunnels.attaching import Attacher
from souverix.tunnels.frames import Stream, TunnelError
from souverix.tunnels.hop import MAX_TUNNELS, Hop, ServedStream, first_of
from souverix.v1 import tunnel_pb2
from souverix.v1.tunnel_pb2 import TunnelRequest

#: Most tunnels of one principal, so that nobody takes all.
MAX_TUNNELS_EACH = MAX_TUNNELS // 4

#: Most tunnels of one principal to one node: half of what an agent takes. A browser opens six connections to a port.
MAX_TUNNELS_EACH_TO_NODE = 8

#: Interval in seconds at which an open tunnel is checked like a new one. So no way to lose a right is forgotten.
CHECK_INTERVAL_S = 0.25

#: Longest name of a node, a port or a log, in characters. A log may be named by its path.
MAX_NAME_LENGTH = 256

ID_BYTES = 16

_NEXT_STEP = (
    "the message names the hop; `souverixctl describe node` shows how the node is connected"
)


class _Awaited(NamedTuple):
    node: str
    next_hop: NextHop
    stream: asyncio.Future[ServedStream]


class Tunnels(ServicePart):
    """Serves `TunnelService`."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._host, self._routes, self._id = host, Routes(host), host.config.controller.id
        self._attacher = Attacher(self._id, partial(tls_to_parent, host.replica), host.carry)
        self._awaited: dict[bytes, _Awaited] = {}
        self._open = Counter[tuple[str, str]]()
        self._open_to_node = Counter[tuple[str, str, str]]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False

    def read_logs(self, requests: AsyncIterator[Any], caller: Caller) -> AsyncIterator[Any]:
        """Serves a tunnel to a log."""
        return self._serve_caller(requests, caller, "logs", tunnel_pb2.ReadLogsResponse)

    def forward_port(self, requests: AsyncIterator[Any], caller: Caller) -> AsyncIterator[Any]:
        """Serves a tunnel to a port."""
        return self._serve_caller(requests, caller, "port", tunnel_pb2.ForwardPortResponse)

    async def attach_tunnel(
        self, requests: AsyncIterator[tunnel_pb2.AttachTunnelRequest], caller: Caller
    ) -> AsyncGenerator[tunnel_pb2.AttachTunnelResponse, None]:
        """Takes the call of the hop that was asked. Without TLS, the id is its only proof.

        Raises `ServiceError`, from a `TunnelError`, for any other call.
        """
        with _as_status():
            first = await first_of(requests)
            awaited = self._awaited.get(first.id)
            if (
                awaited is None
                or awaited.stream.done()
                or awaited.node != first.node
                or (
                    caller.issued_by
                    and (caller.principal, caller.issued_by) != awaited.next_hop[:2]
                )
            ):
                raise TunnelError("no such tunnel waits for this caller", StatusCode.NOT_FOUND)
        lost = f"{self._id} has lost the connection of {awaited.next_hop.name}"
        awaited.stream.set_result(below := ServedStream(requests, lost))
        async with aclosing(below.responses(tunnel_pb2.AttachTunnelResponse)) as responses:
            async for response in responses:
                yield response

    def requested(self, driver: SessionDriver, request: TunnelRequest) -> None:
        """Attaches to a tunnel of the parent. A refusal needs a connection, too, and these are limited."""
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
        addresses = list(
            dict.fromkeys((driver.address, *self._host.links.parent_addresses.current))
        )
        work = partial(self._serve_parent, request, caller)
        attaching = self._attacher.attach(addresses, request.node, request.id, work)
        self._track(spawn(attaching, on_failure=None))

    async def stop(self) -> None:
        """Ends all tunnels, while their ends can still be audited."""
        self._is_stopping = True
        await cancel_and_wait(*self._tasks)

    async def _serve_caller(
        self,
        requests: AsyncIterator[Any],
        caller: Caller,
        target: str,
        response: Callable[..., Any],
    ) -> AsyncGenerator[Any, None]:
        with _as_status():
            first = await first_of(requests)
            reject_unknown_fields(first)
            check_times(first)
            self._replica.require_leader()
            node = first.node.removeprefix("nodes/")
            request = TunnelRequest(
                node=node,
                domain=self._routes.domain_of(node),
                principal=caller.principal,
                issued_by=caller.issued_by,
                groups=caller.groups,
                justification=caller.justification,
                client=caller.client,
                **{target: getattr(first, target)},
            )
            above = ServedStream(requests, CALLER_LEFT)
            # A task of its own ends the tunnel also while the caller reads nothing.
            task = asyncio.create_task(self._carry(request, caller, above))
            self._track(task)
            task.add_done_callback(lambda _: above.close())
            try:
                async for each in above.responses(response):
                    yield each
                if task.cancelled():
                    raise TunnelError(f"{self._id} stops")
                task.result()
            finally:
                await cancel_and_wait(task)

    async def _serve_parent(self, request: TunnelRequest, caller: Caller, above: Stream) -> None:
        try:
            await self._carry(request, caller, above)
        except AccessDenied as error:
            await self._host.local_calls.note_refusal(method_for(request), caller, error)
            raise TunnelError(f"at {self._id}: {error}", StatusCode.PERMISSION_DENIED) from error

    async def _carry(self, request: TunnelRequest, caller: Caller, above: Stream) -> None:
        """Runs one tunnel. Raises `AccessDenied` and `TunnelError`."""
        if max(map(len, (request.node, request.port, request.logs.component))) > MAX_NAME_LENGTH:
            message = f"a name has more than {MAX_NAME_LENGTH} characters"
            raise TunnelError(message, StatusCode.INVALID_ARGUMENT)
        next_hop, hop = self._routes.next_hop(request, caller), Hop()
        who = (caller.principal, caller.issued_by)
        if self._open.total() >= MAX_TUNNELS or self._open[who] >= MAX_TUNNELS_EACH:
            message = f"{self._id} carries at most {MAX_TUNNELS} tunnels, {MAX_TUNNELS_EACH} of each caller: close one"
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        # Only the node's controller sees the tunnels from all levels.
        to_node = (*who, request.node)
        if next_hop.link is not None and self._open_to_node[to_node] >= MAX_TUNNELS_EACH_TO_NODE:
            message = f"{caller.principal} has {MAX_TUNNELS_EACH_TO_NODE} tunnels to {request.node} already: close one"
            raise TunnelError(message, StatusCode.RESOURCE_EXHAUSTED)
        # Entries do not travel down, so the node's controller writes its own.
        is_audited = not caller.via or next_hop.link is not None
        self._open[who] += 1
        self._open_to_node[to_node] += 1
        try:
            async with (
                audited(self._replica, request, caller, hop, lambda: self._is_stopping)
                if is_audited
                else nullcontext()
            ):
                await first_done(
                    self._pass_on(request, caller, next_hop, partial(hop.run, above)),
                    self._keep_checking(request, caller, next_hop),
                )
        finally:
            self._open -= Counter([who])
            self._open_to_node -= Counter([to_node])

    def _check(self, request: TunnelRequest, caller: Caller, next_hop: NextHop) -> None:
        if self._routes.next_hop(request, caller) != next_hop:
            raise TunnelError(f"the link from {self._id} towards {request.node} has ended")

    async def _keep_checking(self, request: TunnelRequest, caller: Caller, to: NextHop) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._check(request, caller, to)

    async def _pass_on(
        self,
        request: TunnelRequest,
        caller: Caller,
        to: NextHop,
        run: Callable[[ServedStream], Coroutine[Any, Any, None]],
    ) -> None:
        self._check(request, caller, to)  # The audit entry has taken time.
        id, attached = secrets.token_bytes(ID_BYTES), asyncio.Future[ServedStream]()
        self._awaited[id] = _Awaited(request.node, to, attached)
        try:
            self._ask(to, request, id)
            await asyncio.wait([attached], timeout=STALL_TIMEOUT_S)
            if not attached.done():
                raise TunnelError(
                    f"{to.name} has not connected to {self._id} within {STALL_TIMEOUT_S:g} s: see its log"
                )
            await run(attached.result())
        finally:
            del self._awaited[id]
            if attached.done():
                attached.result().close()
            if to.link is not None and to.link.relay:
                to.link.send(nodelink_pb2.ConnectResponse(tunnel=TunnelRequest(id=id)))

    def _ask(self, to: NextHop, request: TunnelRequest, id: bytes) -> None:
        onward = TunnelRequest()
        onward.CopyFrom(request)
        onward.id = id
        onward.role_checked |= self._replica.authorizer.enforced
        if to.link is None:
            onward.via.append(self._id)
            self._host.links.children[to.name].send(sync_pb2.Frame(tunnel=onward))
            return
        for field in ("issued_by", "groups", "via", "domain", "justification", "client"):
            onward.ClearField(field)
        to.link.send(nodelink_pb2.ConnectResponse(tunnel=onward))

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


@contextmanager
def _as_status() -> Iterator[None]:
    try:
        yield
    except TunnelError as error:
        metadata = {"next_step": _NEXT_STEP}
        raise ServiceError(error.code, "TUNNEL_FAILED", str(error), metadata) from error
