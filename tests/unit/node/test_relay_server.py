"""Agent streams at a relay, including reuse of stream indices."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.node.clock import Clock, duration
from souverix.node.link.dialling import DialPlan
from souverix.node.relay.server import MAX_REDIALS_PER_S, RelayServer
from souverix.node.relay.session import RelaySession, Response
from souverix.node.relay.store import SCHEMA, RelayStore, StoredWelcome
from souverix.node.storage.statedir import open_database
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import public_key_hash
from tests.unit.controller.enrollment_harness import DOMAIN, create_enrollment_files
from tools.lab.waiting import until

Request = nodelink_pb2.ConnectRequest

#: The controller closes the first index.
CLOSED = Response(responses={"responses": [{"node": 0, "closed": {}}]})


@pytest.fixture
def session() -> RelaySession:
    welcome = relay_pb2.RelayWelcome(max_nodes=10, silence_limit=duration(6.0), heartbeat_interval=duration(5.0))
    return RelaySession(welcome, 0.0)


@pytest.fixture
def times_s() -> list[float]:
    """The relay's clock shows the last of these."""
    return [0.0]


@pytest.fixture
def relay(tmp_path: Path, session: RelaySession, times_s: list[float]) -> Iterator[RelayServer]:
    database = open_database(tmp_path / "relay.db", SCHEMA, "reports")
    plan = DialPlan(["controller:1"], lambda: 0.5)
    clock = Clock(monotonic_s=lambda: times_s[-1])
    server = RelayServer("relay-1", plan, RelayStore(database, "relay-1"), clock, None)
    server.upstream.session = session
    yield server
    database.close()


class Agent:
    """An agent's stream at the relay. None closes its sending side."""

    def __init__(self, relay: RelayServer, node: str) -> None:
        self.requests: asyncio.Queue[Request | None] = asyncio.Queue()
        self.requests.put_nowait(Request(hello={"node": node}))
        self.responses = relay.Connect(self._requests(), None)
        self.first = asyncio.ensure_future(anext(self.responses, None))

    async def _requests(self) -> AsyncIterator[Request]:
        while (request := await self.requests.get()) is not None:
            yield request

    async def leave(self) -> None:
        self.first.cancel()
        await asyncio.gather(self.first, return_exceptions=True)
        await self.responses.aclose()


async def test_late_disconnect_does_not_close_the_node_that_reuses_the_index(
    relay: RelayServer, session: RelaySession
) -> None:
    stopping = Agent(relay, "stopping")
    await until(lambda: len(session) == 1)
    stopping.requests.put_nowait(None)
    await until(lambda: len(session) == 0)
    session.receive(CLOSED, 0.0)
    newcomer = Agent(relay, "newcomer")
    await until(lambda: len(session) == 1)
    await stopping.leave()
    assert len(session) == 1
    await newcomer.leave()


async def test_disconnected_agent_cannot_impersonate_the_node_that_reuses_its_index(
    relay: RelayServer, session: RelaySession
) -> None:
    rejection = Agent(relay, "refused")
    await until(lambda: len(session) == 1)
    session.receive(CLOSED, 0.0)
    await rejection.first
    newcomer = Agent(relay, "newcomer")
    await until(lambda: len(session) == 1)
    list(session.messages(0.0))
    rejection.requests.put_nowait(Request(proof={}))
    await until(rejection.requests.empty)
    assert list(session.messages(0.0)) == []
    await rejection.leave()
    await newcomer.leave()


async def pause_s(relay: RelayServer) -> float:
    """Returns the retry delay that the next agent receives."""
    agent = Agent(relay, "node")
    answer = await agent.first
    await agent.leave()
    assert answer is not None
    return float(answer.goodbye.retry_after.ToMilliseconds() / 1000)


async def test_agent_backoff_grows_with_outage_length_and_site_size(relay: RelayServer, times_s: list[float]) -> None:
    relay.upstream.session = None
    for outage_s, expected_s in ((0.0, 1), (4.0, 1), (30.0, 6), (3600.0, 10)):
        times_s.append(outage_s)
        assert await pause_s(relay) == pytest.approx(expected_s, abs=0.01)
    relay.upstream.on_session_change()
    pauses_s = [await pause_s(relay) for _ in range(3 * MAX_REDIALS_PER_S)]
    assert (pauses_s[0], pauses_s[-1]) == pytest.approx((1, 3), abs=0.02)


async def test_stored_batch_records_the_authenticated_key_and_not_the_claimed_one(tmp_path: Path) -> None:
    files = create_enrollment_files(tmp_path / "site").certificates.leaf(DOMAIN, Kind.NODE, "n1")
    own = TrustFiles.in_directory(files).read()
    context = Mock(auth_context=lambda: {"x509_pem_cert": [own.leaf.public_bytes(Encoding.PEM)]})
    database = open_database(tmp_path / "relay.db", SCHEMA, "reports")
    store, plan = RelayStore(database, "relay-1"), DialPlan(["controller:1"], lambda: 0.5)
    store.store_welcomes([("n1", StoredWelcome("s1", nodelink_pb2.ConnectResponse()))])
    relay = RelayServer("relay-1", plan, store, Clock(), Mock(check_agent=lambda *_: ""))

    async def requests() -> AsyncIterator[Request]:
        yield Request(hello={"node": "n1", "source": "s1", "oldest_report": 1})
        yield Request(replay_chunk={"first_sequence": 1, "signature": b"x", "tls_key_hash": b"another"})

    assert [reply async for reply in relay.Connect(requests(), context)]
    relay.flush()
    batch = store.get_batch("n1", "s1")
    database.close()
    assert batch is not None
    assert batch.tls_key_hash == public_key_hash(own.key.public_key())
