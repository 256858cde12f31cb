"""The streams of a relay's agents, whose indices are used again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import Clock
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.server import RelayServer
from tests.unit.node.test_relay_session import closed, hello, new_session, sent
from tests.unit.node.test_relay_store import open_store
from tools.lab.waiting import until

Request = nodelink_pb2.ConnectRequest


class Agent:
    """An agent's stream at the relay. None ends what it sends."""

    def __init__(self, relay: RelayServer, node: str) -> None:
        self.requests: asyncio.Queue[Request | None] = asyncio.Queue()
        self.requests.put_nowait(hello(node))
        self.responses = relay.Connect(self._requests(), None)
        self.first = asyncio.ensure_future(anext(self.responses, None))

    async def _requests(self) -> AsyncIterator[Request]:
        while (request := await self.requests.get()) is not None:
            yield request

    async def leave(self) -> None:
        self.first.cancel()
        await asyncio.gather(self.first, return_exceptions=True)
        await self.responses.aclose()


async def test_an_agent_that_leaves_late_does_not_close_the_next_node_with_its_index(
    tmp_path: Path,
) -> None:
    relay = RelayServer(
        "relay-1", DialPlan(["c:1"], lambda: 0.5), open_store(tmp_path), Clock(), None
    )
    session = relay.upstream.session = new_session()
    stopping = Agent(relay, "stopping")
    await until(lambda: len(session) == 1)
    stopping.requests.put_nowait(None)
    await until(lambda: len(session) == 0)
    session.receive(closed(0), 0.0)
    newcomer = Agent(relay, "newcomer")
    await until(lambda: len(session) == 1)
    await stopping.leave()
    assert len(session) == 1
    await newcomer.leave()


async def test_an_agent_that_was_sent_away_does_not_speak_for_the_next_node_with_its_index(
    tmp_path: Path,
) -> None:
    relay = RelayServer(
        "relay-1", DialPlan(["c:1"], lambda: 0.5), open_store(tmp_path), Clock(), None
    )
    session = relay.upstream.session = new_session()
    refused = Agent(relay, "refused")
    await until(lambda: len(session) == 1)
    session.receive(closed(0), 0.0)
    await refused.first
    newcomer = Agent(relay, "newcomer")
    await until(lambda: len(session) == 1)
    sent(session)
    refused.requests.put_nowait(Request(proof={}))
    await until(refused.requests.empty)
    assert sent(session) == []
    await refused.leave()
    await newcomer.leave()
