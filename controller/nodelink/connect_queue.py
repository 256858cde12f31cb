"""Admission control for connecting nodes, so that a reconnect storm cannot starve existing links or lease renewal.

A reconnect has up to three stages of controller work (hello, proof and replay), separated by network round trips. Each
stage needs a slot. Slots are released between stages, so a slow or unresponsive agent does not block others. Later
stages have priority, so reconnects in progress finish before new ones start. Nodes queue on their open streams, which
avoids repeated TLS handshakes, and a node that disconnects is removed from the queue.
"""

import asyncio
import contextlib
import enum
import random
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable

from controller.fleet.connectivity.timing import RECONNECTS_PER_S
from controller.nodelink.handshake import ConnectionRejected
from controller.nodelink.links import Links
from controller.scheduling.token_bucket import TokenBucket
from souverix.agent.v1 import nodelink_pb2

#: Maximum number of concurrent stages. Enough to fill the event log's commits.
MAX_SLOTS = 128

#: Maximum time that a stage holds its slot. A slower stage is not CPU-bound (it may be waiting for a blob or for the
#: node's budget), and continues without a slot.
MAX_HOLD_S = 1.0

#: Slots granted per event loop iteration. Each stage blocks the loop for about a millisecond.
GRANTS_PER_ITERATION = 4

#: Maximum number of queued hello frames: twice the node count of a full zone.
MAX_WAITING = 20_000

#: The handshake timeout to assume if the agent does not specify one.
DEFAULT_HANDSHAKE_TIMEOUT_S = 120.0

#: A hello is queued for at most this fraction of the agent's timeout, minus `HANDSHAKE_RESERVE_S`, capped at
#: `MAX_WAIT_S`. The remaining time is reserved for the handshake.
WAIT_FRACTION = 0.8
HANDSHAKE_RESERVE_S = 2.5
MAX_WAIT_S = 300.0

#: Rate of hello frames above which a reconnect storm is assumed.
STORM_PER_S = 20

#: Minimum retry delay for an agent that is rejected because the controller is busy.
MIN_RETRY_S = 1.0


class ReconnectStage(enum.IntEnum):
    """The stages of a reconnect, highest priority first."""

    REPLAY = enum.auto()
    PROOF = enum.auto()
    HELLO = enum.auto()


class ConnectSlots:
    """Grants slots by stage priority, and in FIFO order within a stage."""

    def __init__(self) -> None:
        self._queues = {stage: OrderedDict[asyncio.Future[None], None]() for stage in ReconnectStage}
        self._held_slots: set[asyncio.Future[None]] = set()
        self._is_scheduled = False

    @contextlib.asynccontextmanager
    async def acquire(self, stage: ReconnectStage) -> AsyncIterator[None]:
        """Waits for a slot and holds it until the block exits or `MAX_HOLD_S` elapses."""
        loop = asyncio.get_running_loop()
        slot: asyncio.Future[None] = loop.create_future()
        self._queues[stage][slot] = None
        self._schedule()
        try:
            await slot
            expiry_timer = loop.call_later(MAX_HOLD_S, self._release, slot)
            try:
                yield
            finally:
                expiry_timer.cancel()
        finally:
            self._queues[stage].pop(slot, None)
            self._release(slot)

    def _release(self, slot: asyncio.Future[None]) -> None:
        self._held_slots.discard(slot)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled and len(self._held_slots) < MAX_SLOTS and any(self._queues.values()):
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        """Grants a batch of free slots to the highest-priority waiters."""
        self._is_scheduled = False
        limit = min(MAX_SLOTS, len(self._held_slots) + GRANTS_PER_ITERATION)
        for queue in self._queues.values():
            while queue and len(self._held_slots) < limit:
                slot, _ = queue.popitem(last=False)
                if not slot.cancelled():
                    self._held_slots.add(slot)
                    slot.set_result(None)
        self._schedule()


class _RateLimit:
    """An operator-configured limit on the number of nodes admitted per second. Nodes are admitted in FIFO order."""

    def __init__(self, per_s: float) -> None:
        self.per_s = per_s
        self._tokens = TokenBucket(per_s, max(1, round(per_s / 2)), time.monotonic())
        self._queue = asyncio.Lock()

    async def wait(self) -> None:
        async with self._queue:
            # Sleep until the token bucket refills; there is no event to wait for.
            while not self._tokens.take(now_s := time.monotonic()):  # noqa: ASYNC110
                await asyncio.sleep(self._tokens.wait_s(now_s))


class ConnectQueue:
    """Queues the nodes that are connecting to this replica.

    `behind_per_s` optionally limits the connect rate of nodes that have a report backlog, and `in_sync_per_s` limits
    the rate of all other nodes.
    """

    def __init__(self, links: Links, behind_per_s: float | None, in_sync_per_s: float | None) -> None:
        self.slots = ConnectSlots()
        self._links = links
        self._backlog_limiter = _RateLimit(behind_per_s) if behind_per_s else None
        self._in_sync_limiter = _RateLimit(in_sync_per_s) if in_sync_per_s else None
        self._waiter_timeouts: dict[Hashable, asyncio.Timeout] = {}
        self._storm_detector = TokenBucket(STORM_PER_S, STORM_PER_S, time.monotonic())

    @property
    def waiting(self) -> int:
        """The number of queued hello frames."""
        return len(self._waiter_timeouts)

    async def admit(self, hello: nodelink_pb2.AgentHello, caller: str, *, is_behind: bool) -> None:
        """Waits until the controller has capacity to process a hello frame.

        If the same caller already has a hello queued for the node, the new hello replaces it. `caller` is the principal
        that opened the stream, or an empty string without TLS. `is_behind` is true if the node has a report backlog.

        Raises:
            ConnectionRejected: If the hello is replaced, the queue is full, or the agent is about to time out.
        """
        key, limiter = (caller, hello.node), self._backlog_limiter if is_behind else self._in_sync_limiter
        previous_timeout = self._waiter_timeouts.pop(key, None)
        if previous_timeout is not None and not previous_timeout.expired():
            previous_timeout.reschedule(asyncio.get_running_loop().time())
        wait_s = self._compute_remaining_wait_s(hello)
        if wait_s <= 0 or len(self._waiter_timeouts) >= MAX_WAITING:
            raise self._busy_error(hello.node, limiter)
        timeout = self._waiter_timeouts[key] = asyncio.timeout(wait_s)
        try:
            async with timeout:
                if limiter is not None:
                    await limiter.wait()
                async with self.slots.acquire(ReconnectStage.HELLO):
                    return
        except TimeoutError:
            raise self._busy_error(hello.node, limiter) from None
        finally:
            if self._waiter_timeouts.get(key) is timeout:
                del self._waiter_timeouts[key]

    def _compute_remaining_wait_s(self, hello: nodelink_pb2.AgentHello) -> float:
        """Returns how many more seconds a hello frame may stay queued.

        During a reconnect storm, the frame has already spent time in gRPC's queue, which does not expose a request's
        age. The age is therefore estimated from the agent's clock, unless that clock is clearly wrong. A small clock
        skew delays the node at most until the storm is over.
        """
        timeout_s = hello.handshake_timeout.seconds or DEFAULT_HANDSHAKE_TIMEOUT_S
        wait_s = min(max(WAIT_FRACTION * timeout_s - HANDSHAKE_RESERVE_S, MIN_RETRY_S), MAX_WAIT_S)
        age_s = time.time() - hello.clock.seconds - hello.clock.nanos / 1e9
        is_storm = not self._storm_detector.take(time.monotonic())
        return wait_s - age_s if is_storm and 0 < age_s < timeout_s else wait_s

    def _busy_error(self, node: str, limiter: _RateLimit | None) -> ConnectionRejected:
        """Builds a BUSY rejection with a random retry delay, spread over the time needed to admit all offline nodes."""
        offline_count = max(self._links.timing.nodes - len(self._links), len(self._waiter_timeouts) + 1)
        connects_per_s = RECONNECTS_PER_S if limiter is None else min(limiter.per_s, RECONNECTS_PER_S)
        retry_s = MIN_RETRY_S + random.random() * offline_count / connects_per_s  # noqa: S311 jitter only
        message = f"too many nodes are reconnecting; node {node} can retry in {retry_s:.1f} s"
        return ConnectionRejected(nodelink_pb2.LINK_END_BUSY, message, retry_s)
