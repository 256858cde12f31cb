"""Tests ordering and slot usage in the connect queue for reconnecting nodes."""

import asyncio
import time
from datetime import timedelta

import pytest

from controller.fleet.connectivity.timing import RECONNECTS_PER_S, LinkTiming
from controller.nodelink import connect_queue as connect_queue_module
from controller.nodelink.connect_queue import (
    GRANTS_PER_ITERATION,
    MAX_HOLD_S,
    MAX_SLOTS,
    MIN_RETRY_S,
    STORM_PER_S,
    ConnectQueue,
    ConnectSlots,
    ReconnectStage,
)
from controller.nodelink.handshake import ConnectionRejected
from controller.nodelink.links import Links
from souverix.agent.v1 import nodelink_pb2
from tools.lab.waiting import until


class Step:
    """Acquires a slot, and holds it until the test releases it."""

    def __init__(self, places: ConnectSlots, stage: ReconnectStage, begun: list[Step]) -> None:
        self.end = asyncio.Event()
        self.task = asyncio.create_task(self._run(places, stage, begun))

    async def _run(self, places: ConnectSlots, stage: ReconnectStage, begun: list[Step]) -> None:
        async with places.acquire(stage):
            begun.append(self)
            await self.end.wait()


async def occupy(places: ConnectSlots) -> list[Step]:
    begun: list[Step] = []
    steps = [Step(places, ReconnectStage.REPLAY, begun) for _ in range(MAX_SLOTS)]
    await until(lambda: len(begun) == MAX_SLOTS)
    return steps


def connect_queue_of(nodes: int = 0, behind_per_s: float | None = None) -> ConnectQueue:
    return ConnectQueue(Links(10_000, LinkTiming(nodes, 2.5, 250.0, 5.0)), behind_per_s, None)


def hello(
    connect_queue: ConnectQueue,
    node: str,
    caller: str = "",
    *,
    timeout_s: float | None = 120.0,
    is_behind: bool = False,
    age_s: float = 0.0,
) -> asyncio.Task[None]:
    timeout = None if timeout_s is None else timedelta(seconds=timeout_s)
    frame = nodelink_pb2.AgentHello(node=node, handshake_timeout=timeout)
    frame.clock.FromMilliseconds(int((time.time() - age_s) * 1000))
    return asyncio.create_task(connect_queue.admit(frame, caller, is_behind=is_behind))


@pytest.fixture
def held_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect_queue_module, "MAX_HOLD_S", 1e6)


@pytest.mark.usefixtures("held_for_ever")
async def test_later_stages_have_priority_and_each_stage_is_fifo() -> None:
    places, begun = ConnectSlots(), list[Step]()
    holders = await occupy(places)
    stages = (ReconnectStage.HELLO, ReconnectStage.PROOF, ReconnectStage.HELLO, ReconnectStage.REPLAY)
    steps = [Step(places, stage, begun) for stage in stages]
    for count, holder in enumerate(holders[: len(steps)], 1):
        holder.end.set()
        await until(lambda: len(begun) == count)  # noqa: B023 awaited here
    assert [steps.index(step) for step in begun] == [3, 1, 0, 2]


async def test_admission_yields_to_other_work_every_few_steps() -> None:
    places, begun = ConnectSlots(), list[Step]()
    steps = [Step(places, ReconnectStage.HELLO, begun) for _ in range(MAX_SLOTS)]
    while (before := len(begun)) < len(steps):
        await asyncio.sleep(0)
        assert len(begun) - before <= GRANTS_PER_ITERATION


async def test_steps_waiting_for_their_nodes_release_their_slots() -> None:
    places, begun = ConnectSlots(), list[Step]()
    began_s = asyncio.get_running_loop().time()
    holders = await occupy(places)
    step = Step(places, ReconnectStage.HELLO, begun)
    await until(lambda: begun == [step])
    assert asyncio.get_running_loop().time() - began_s >= 0.9 * MAX_HOLD_S
    assert not any(holder.task.done() for holder in holders)


@pytest.mark.usefixtures("held_for_ever")
async def test_disconnected_callers_use_no_slot() -> None:
    connect_queue = connect_queue_of()
    holders = await occupy(connect_queue.slots)
    *left, last = (hello(connect_queue, f"n{number}") for number in range(300))
    await until(lambda: connect_queue.waiting == 300)
    for task in left:
        task.cancel()
    holders[0].task.cancel()
    await last
    assert connect_queue.waiting == 0


@pytest.mark.usefixtures("held_for_ever")
async def test_caller_can_replace_only_its_own_hello() -> None:
    connect_queue = connect_queue_of()
    holders = await occupy(connect_queue.slots)
    own, first, second = (hello(connect_queue, "n1", by) for by in ("node:n1", "relay:r", "relay:r"))
    with pytest.raises(ConnectionRejected):
        await first
    assert connect_queue.waiting == 2
    holders[0].end.set()
    await asyncio.gather(own, second)


@pytest.mark.usefixtures("held_for_ever")
async def test_agent_with_a_short_timeout_is_answered_in_time() -> None:
    connect_queue = connect_queue_of(nodes=10_000)
    holders = await occupy(connect_queue.slots)
    patient = hello(connect_queue, "patient")
    hasty = [hello(connect_queue, f"n{number}", timeout_s=5) for number in range(100)]
    async with asyncio.timeout(5):
        refusals = await asyncio.gather(*hasty, return_exceptions=True)
    busy = [denial for denial in refusals if isinstance(denial, ConnectionRejected)]
    assert [goodbye.reason for goodbye in busy] == [nodelink_pb2.LINK_END_BUSY] * 100
    retries_s = sorted(goodbye.retry_after_s - MIN_RETRY_S for goodbye in busy)
    assert 0 <= retries_s[0] < 10_000 / RECONNECTS_PER_S / 2 < retries_s[-1] <= 10_000 / RECONNECTS_PER_S
    assert not patient.done()
    holders[0].end.set()
    await patient


async def test_nearly_timed_out_hello_is_skipped_only_during_a_reconnect_storm() -> None:
    connect_queue = connect_queue_of()
    await hello(connect_queue, "clock-behind", timeout_s=5, age_s=3.0)
    storm = [hello(connect_queue, f"n{number}") for number in range(10 * STORM_PER_S)]
    late = hello(connect_queue, "late", timeout_s=5, age_s=3.0)
    storm.append(hello(connect_queue, "patient", age_s=3.0))
    storm.append(hello(connect_queue, "clock-wrong", timeout_s=5, age_s=3600.0))
    with pytest.raises(ConnectionRejected):
        await late
    await asyncio.gather(*storm)


async def test_hellos_beyond_the_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect_queue_module, "MAX_WAITING", 2)
    connect_queue = connect_queue_of()
    hellos = [hello(connect_queue, f"n{number}") for number in range(3)]
    answers = await asyncio.gather(*hellos, return_exceptions=True)
    assert [isinstance(answer, ConnectionRejected) for answer in answers] == [False, False, True]


async def test_backlog_rate_limit_delays_only_nodes_with_a_backlog() -> None:
    connect_queue = connect_queue_of(behind_per_s=0.1)
    first, second = (hello(connect_queue, node, is_behind=True) for node in ("n1", "n2"))
    await asyncio.gather(first, *(hello(connect_queue, f"in-sync-{number}") for number in range(50)))
    assert not second.done()
