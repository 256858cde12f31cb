"""Bounds the work for nodes that connect, so that a storm of them delays neither linked nodes nor the lease.

A return has up to three steps in which the controller works, and it waits for the network between them. Each step needs
a place. No place is held between steps, so a slow or silent caller delays nobody. Later steps go first: begun returns
are finished before others begin. Nodes wait on their open streams, and one that has left costs nothing more.
Decision 110 has the reasons.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import random
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable

from controller.fleet.connectivity.timing import RETURNS_PER_S
from controller.nodelink.handshake import ConnectionRejected
from controller.nodelink.links import Links
from controller.scheduling.token_bucket import TokenBucket
from souverix.agent.v1 import nodelink_pb2

#: Steps in progress at once: enough to fill the log's commits.
PLACES = 128

#: Longest time that a step keeps its place. One that takes longer waits for something else than the processor, such as
#: a blob from its node, or its node's budget. It goes on without a place.
MAX_HOLD_S = 1.0

#: Steps that start in one turn of the event loop. Each takes about a millisecond, and all other work waits meanwhile.
STEPS_PER_TURN = 4

#: Hellos that may wait: twice the nodes of a full zone.
MAX_WAITING = 20_000

#: The handshake timeout of agents that name none.
DEFAULT_HANDSHAKE_TIMEOUT_S = 120.0

#: A hello waits for at most this share of its agent's timeout, less `HANDSHAKE_RESERVE_S`, and at most `MAX_WAIT_S`.
#: The rest is for the handshake itself.
WAIT_SHARE = 0.8
HANDSHAKE_RESERVE_S = 2.5
MAX_WAIT_S = 300.0

#: More hellos than this in a second are a storm.
STORM_PER_S = 20

#: Shortest time after which an agent that was sent away comes again.
MIN_RETRY_S = 1.0


class Stage(enum.IntEnum):
    """The steps of a return, most urgent first."""

    REPLAY = enum.auto()
    PROOF = enum.auto()
    HELLO = enum.auto()


class Places:
    """Gives out the places: by stage, and within a stage in the order of arrival."""

    def __init__(self) -> None:
        self._queues = {stage: OrderedDict[asyncio.Future[None], None]() for stage in Stage}
        self._held: set[asyncio.Future[None]] = set()
        self._is_scheduled = False

    @contextlib.asynccontextmanager
    async def take(self, stage: Stage) -> AsyncIterator[None]:
        """Waits for a place, and holds it during the block, for at most `MAX_HOLD_S`."""
        loop = asyncio.get_running_loop()
        place: asyncio.Future[None] = loop.create_future()
        self._queues[stage][place] = None
        self._schedule()
        try:
            await place
            expiry = loop.call_later(MAX_HOLD_S, self._release, place)
            try:
                yield
            finally:
                expiry.cancel()
        finally:
            self._queues[stage].pop(place, None)
            self._release(place)

    def _release(self, place: asyncio.Future[None]) -> None:
        self._held.discard(place)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled and len(self._held) < PLACES and any(self._queues.values()):
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        self._is_scheduled = False
        limit = min(PLACES, len(self._held) + STEPS_PER_TURN)
        for queue in self._queues.values():
            while queue and len(self._held) < limit:
                place, _ = queue.popitem(last=False)
                if not place.cancelled():
                    self._held.add(place)
                    place.set_result(None)
        self._schedule()


class _RateLimit:
    """A limit that an operator has set on the nodes admitted per second. Nodes pass in the order of arrival."""

    def __init__(self, per_s: float) -> None:
        self.per_s = per_s
        self._tokens = TokenBucket(per_s, max(1, round(per_s / 2)), time.monotonic())
        self._queue = asyncio.Lock()

    async def wait(self) -> None:
        async with self._queue:
            # This waits for a rate limit, not for an event.
            while not self._tokens.take(now_s := time.monotonic()):  # noqa: ASYNC110
                await asyncio.sleep(self._tokens.wait_s(now_s))


class Admission:
    """The nodes that wait to connect to one replica. The rates limit those with and without a backlog, if set."""

    def __init__(
        self, links: Links, behind_per_s: float | None, in_sync_per_s: float | None
    ) -> None:
        self.places = Places()
        self._links = links
        self._behind = _RateLimit(behind_per_s) if behind_per_s else None
        self._in_sync = _RateLimit(in_sync_per_s) if in_sync_per_s else None
        self._waiting: dict[Hashable, asyncio.Timeout] = {}
        self._calm = TokenBucket(STORM_PER_S, STORM_PER_S, time.monotonic())

    @property
    def waiting(self) -> int:
        """Number of hellos that wait."""
        return len(self._waiting)

    async def admit(self, hello: nodelink_pb2.AgentHello, caller: str, *, is_behind: bool) -> None:
        """Returns when it is the turn of a hello. `caller` is who has opened its stream; "" without TLS.

        A caller has one waiting hello for a node. Another replaces it, because the agent has left the earlier stream.
        Raises `ConnectionRejected` then, if too many wait, and before the agent would give up.
        """
        key, rate = (caller, hello.node), self._behind if is_behind else self._in_sync
        earlier = self._waiting.pop(key, None)
        if earlier is not None and not earlier.expired():
            earlier.reschedule(asyncio.get_running_loop().time())
        wait_s = self._wait_s(hello)
        if wait_s <= 0 or len(self._waiting) >= MAX_WAITING:
            raise self._busy(hello.node, rate)
        timeout = self._waiting[key] = asyncio.timeout(wait_s)
        try:
            async with timeout:
                if rate is not None:
                    await rate.wait()
                async with self.places.take(Stage.HELLO):
                    return
        except TimeoutError:
            raise self._busy(hello.node, rate) from None
        finally:
            if self._waiting.get(key) is timeout:
                del self._waiting[key]

    def _wait_s(self, hello: nodelink_pb2.AgentHello) -> float:
        """Returns for how long a hello may still wait.

        In a storm it has waited in gRPC before, which hands over the oldest calls first and does not tell their age. So
        the agent's clock is used, unless it is clearly wrong. A small error delays the node only until the storm is
        over.
        """
        timeout_s = hello.handshake_timeout.seconds or DEFAULT_HANDSHAKE_TIMEOUT_S
        wait_s = min(max(WAIT_SHARE * timeout_s - HANDSHAKE_RESERVE_S, MIN_RETRY_S), MAX_WAIT_S)
        age_s = time.time() - hello.clock.seconds - hello.clock.nanos / 1e9
        is_storm = not self._calm.take(time.monotonic())
        return wait_s - age_s if is_storm and 0 < age_s < timeout_s else wait_s

    def _busy(self, node: str, rate: _RateLimit | None) -> ConnectionRejected:
        """Returns a refusal. It spreads the nodes that are not linked over the time in which all can be admitted."""
        absent = max(self._links.timing.nodes - len(self._links), len(self._waiting) + 1)
        per_s = RETURNS_PER_S if rate is None else min(rate.per_s, RETURNS_PER_S)
        retry_s = MIN_RETRY_S + random.random() * absent / per_s  # noqa: S311 it is no secret
        message = f"many nodes are reconnecting; {node} may try again in {retry_s:.1f} s"
        return ConnectionRejected(nodelink_pb2.LINK_END_BUSY, message, retry_s)
