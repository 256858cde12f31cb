"""Agent and relay reconnection, with real sockets and two replicas."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import pytest

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc, relay_pb2_grpc
from souverix.dial import routes
from souverix.node.clock import Clock, duration
from souverix.node.link import leader_watch
from souverix.node.link.connection import LinkCall, LinkConnection, new_dialler
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import Effect, LinkClosed, Send, SendHello
from souverix.node.link.link import Link
from souverix.node.link.link_states import LinkState, LinkTrigger
from souverix.node.relay.upstream import Upstream
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import until

Response = nodelink_pb2.ConnectResponse

#: The timing of a large zone.
WELCOME = Response(
    fence={"controller": "zone"}, welcome={"silence_limit": duration(300), "return_spread": duration(60)}
)


class Replica:
    """Answers each hello with the same frames, and then nothing."""

    def __init__(self, *answers: Response) -> None:
        self._answers = answers
        self.hellos = self.port = 0

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def Connect(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Response]:  # noqa: N802
        await anext(requests)
        self.hellos += 1
        for answer in self._answers:
            yield answer
        await asyncio.Event().wait()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Replica]:
        server = grpc.aio.server()
        nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(self, server)
        relay_pb2_grpc.add_RelayLinkServiceServicer_to_server(self, server)
        self.port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            yield self
        finally:
            await server.stop(0)


class Node:
    """A link to the leader, which has a standby."""

    def __init__(self, leader: Replica, standby: Replica) -> None:
        self.leader, self.standby = leader, standby
        self.calls: list[LinkCall] = []
        self.effects: list[Effect] = []
        self._plan = DialPlan([leader.address, standby.address], lambda: 0.99)
        self._dialler = new_dialler(None)
        link = Link(self._plan, None, 100.0)
        self.connection = LinkConnection(
            link, self.effects.append, self._fetch, lambda f: f, lambda f: f, Clock(), self._dial
        )

    async def _fetch(self, send: Send) -> nodelink_pb2.ConnectRequest:
        kind = "hello" if isinstance(send, SendHello) else "heartbeat"
        return nodelink_pb2.ConnectRequest(**{kind: {}})

    @asynccontextmanager
    async def _dial(self) -> AsyncIterator[LinkCall]:
        async with self._dialler(self._plan) as call:
            self.calls.append(call)
            yield call

    async def linked(self, times: int) -> None:
        link = self.connection.link
        await until(lambda: (self.leader.hellos, link.state) == (times, LinkState.LINKED), "a link")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    rejection = Response(goodbye={"reason": nodelink_pb2.LINK_END_NOT_LEADER})
    async with Replica(WELCOME).serving() as leader, Replica(rejection).serving() as standby:
        node = Node(leader, standby)
        running = asyncio.create_task(node.connection.run(asyncio.Event()))
        try:
            await node.linked(1)
            yield node
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


async def test_scheduled_connection_tries_the_last_working_address_first(node: Node) -> None:
    node.connection.close_scheduled(0.0)
    await node.linked(2)
    assert node.standby.hellos == 0


async def test_stream_cancelled_for_renewal_is_reopened_immediately(node: Node) -> None:
    node.calls[0].cancel()
    await node.linked(2)
    closed = [effect.trigger for effect in node.effects if isinstance(effect, LinkClosed)]
    assert (closed, node.standby.hellos) == ([LinkTrigger.STREAM_ENDED], 0)


async def test_signed_welcome_cancels_slower_connection_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MIN_STAGGER_S", 0.1)
    challenge = Response(authenticated={"certificates": [b"chain"]})
    welcome = Response(authenticated={"frame": WELCOME.SerializeToString()})
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(Replica(challenge, welcome).serving())
        slow = await stack.enter_async_context(TcpProxy("127.0.0.1", leader.port))
        slow.stall()
        plan = DialPlan([slow.endpoint, leader.address], lambda: 0.5)
        call = await stack.enter_async_context(new_dialler(None)(plan))
        await call.write(nodelink_pb2.ConnectRequest(hello={}))
        assert (await call.read(), slow.connections) == (challenge, 1)
        assert await call.read() == welcome
        slow.heal()  # gRPC closes a connection only when its settings have arrived.
        await until(lambda: not slow.connections, "the overtaken attempt to be closed")


class NewLeader(Replica):
    """Like a controller, reports a protocol error if a stream ends without a hello."""

    async def Connect(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Response]:  # noqa: N802
        if await anext(requests, None) is None:
            yield Response(goodbye={"reason": nodelink_pb2.LINK_END_PROTOCOL_ERROR})


async def test_handshake_with_a_frozen_leader_ends_when_another_replica_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_watch, "MIN_PROBE_INTERVAL_S", 0.2)
    async with AsyncExitStack() as stack:
        old, new = [await stack.enter_async_context(replica.serving()) for replica in (Replica(), NewLeader())]
        proxy = await stack.enter_async_context(TcpProxy("127.0.0.1", old.port))
        call = await stack.enter_async_context(new_dialler(None)(DialPlan([proxy.endpoint, new.address], lambda: 0.5)))
        await call.write(nodelink_pb2.ConnectRequest(hello={}))
        proxy.stall()

        with pytest.raises(grpc.aio.AioRpcError, match=f"{new.address} is now the leader"):
            await asyncio.wait_for(call.read(), 30)
        proxy.heal()


async def test_a_relay_stops_while_it_waits_for_its_welcome() -> None:
    async with Replica().serving() as busy:
        plan, stop = DialPlan([busy.address], lambda: 0.5), asyncio.Event()
        running = asyncio.create_task(Upstream("r1", "s1", plan, Clock(), lambda: None).run(stop))
        await until(lambda: busy.hellos, "the hello")
        stop.set()
        await until(running.done, "the relay to stop")
        await running
