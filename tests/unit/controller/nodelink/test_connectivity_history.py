"""Tests rate limiting of recorded connectivity transitions, and the link table sweep."""

import asyncio
import weakref
from dataclasses import replace
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.connectivity.table import ModeChange
from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink import connectivity_history
from controller.nodelink.connectivity_history import (
    STORM_NODES,
    TRANSIENT_DELAY_S,
    TRANSITIONS_BURST,
    TRANSITIONS_PER_S,
    ChangeQueue,
    PendingChange,
)
from controller.nodelink.link import Link
from controller.nodelink.links import RETIME_FACTOR, Links
from controller.nodelink.session_states import NodeSession
from controller.scheduling.sliced_scan import SLICE_SIZE
from controller.scheduling.token_bucket import TokenBucket
from souverix.agent.v1 import nodelink_pb2
from souverix.v1.replica_pb2 import ReplicaAddresses

DAY_S = 86_400

TIMING = LinkTiming(0, 1.0, 250.0, 2.0)


def create_queue() -> ChangeQueue:
    """Returns a queue in which no change is exempt from the rate limit."""
    return ChangeQueue(lambda _: False)


def change(number: int, node: str = "n1") -> ModeChange:
    before, mode = Mode.LIVE, Mode.AUTONOMOUS
    if number % 2 == 0:
        before, mode = mode, before
    return ModeChange(node, before, mode, "test", f"change {number}", number, None, None, None, 0)


def link(node: str, heard_s: float) -> Link:
    return Link(node, "zone", "s1", "run", NodeSession(b"t"), nodelink_pb2.Fence(), heard_s, lambda: True, TIMING)


def test_a_token_bucket_allows_a_burst_and_then_its_rate() -> None:
    bucket = TokenBucket(2.0, 3, 100.0)
    assert [bucket.take(100.0) for _ in range(4)] == [True, True, True, False]
    assert bucket.wait_s(100.0) == 0.5
    assert bucket.take(100.5)
    assert not bucket.is_full(101.0)
    assert bucket.is_full(103.0)


def test_first_transitions_of_a_node_are_due_immediately() -> None:
    queue = create_queue()
    for number in range(TRANSITIONS_BURST):
        queue.add(change(number))
        assert [t.change.evidence for t in queue.pop_due(100.0, 10)] == [f"change {number}"]
    assert queue.wait_s(100.0) is None


def test_flapping_is_rate_limited_and_the_last_change_is_always_recorded() -> None:
    queue = create_queue()
    recorded: list[PendingChange] = []
    for tenth in range(DAY_S * 10 // 100):
        now_s = tenth / 10
        queue.add(change(tenth))
        recorded += queue.pop_due(now_s, 10)
    assert len(recorded) <= TRANSITIONS_BURST + DAY_S / 100 * TRANSITIONS_PER_S + 1
    wait_s = queue.wait_s(now_s)
    assert wait_s is not None
    recorded += queue.pop_due(now_s + wait_s + 0.001, 10)
    assert recorded[-1].change.at_s == tenth
    assert sum(t.coalesced for t in recorded) + len(recorded) == tenth + 1


def test_an_exempt_change_skips_the_rate_limit_and_each_change_is_examined_once() -> None:
    examined: list[float] = []

    def is_disconnect(mode_change: ModeChange) -> bool:
        examined.append(mode_change.at_s)
        return mode_change.mode is Mode.AUTONOMOUS

    queue = ChangeQueue(is_disconnect)
    for number in range(TRANSITIONS_BURST):
        queue.add(change(number))
        assert queue.pop_due(100.0, 10)

    queue.add(change(10))
    assert queue.pop_due(100.0, 10) == queue.pop_due(101.0, 10) == []
    queue.add(change(11))
    assert [pending.change.at_s for pending in queue.pop_due(101.0, 10)] == [11]
    assert examined == [10, 11]


def test_flapping_node_does_not_delay_other_nodes() -> None:
    queue = create_queue()
    for number in range(TRANSITIONS_BURST * 2):
        queue.add(change(number))
        queue.pop_due(100.0, 10)
    queue.add(change(0, "n2"))
    assert [t.change.node for t in queue.pop_due(100.0, 10)] == ["n2"]


def test_batch_size_limit_is_respected() -> None:
    queue = create_queue()
    for number in range(5):
        queue.add(change(0, f"n{number}"))
    assert len(queue.pop_due(100.0, 3)) == 3
    assert len(queue.pop_due(100.0, 3)) == 2


def test_sweep_closes_only_links_of_silent_nodes() -> None:
    links = Links(10, TIMING)
    for node, heard_s in (("silent", 100.0), ("lively", 102.0)):
        links.add(link(node, heard_s))
    links.sweep(101.0)
    links.sweep(103.5)
    ended = {held.node: held.end_reason for held in links}
    assert ended["lively"] is None
    assert ended["silent"] is not None
    assert ended["silent"].reason == "heartbeats_missed"


def test_fleet_wide_change_needs_few_checks_per_node(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = 0
    remembered: weakref.WeakSet[TokenBucket] = weakref.WeakSet()

    class CountedBucket(TokenBucket):
        def __init__(self, per_s: float, burst: int, now_s: float) -> None:
            super().__init__(per_s, burst, now_s)
            remembered.add(self)

        def is_full(self, now_s: float) -> bool:
            nonlocal looks
            looks += 1
            return super().is_full(now_s)

    monkeypatch.setattr(connectivity_history, "MAX_TRACKED_NODES", 10)
    monkeypatch.setattr(connectivity_history, "TokenBucket", CountedBucket)
    queue = create_queue()
    for number in range(1000):
        queue.add(change(1, f"n{number}"))
    assert len(queue.pop_due(100.0, 1000)) == 1000
    assert looks <= 4 * 1000
    queue.add(change(1, "n1000"))
    queue.pop_due(100.0 + DAY_S, 1)
    for number in range(2000):
        queue.add(change(1, f"m{number}"))
    queue.pop_due(100.0 + DAY_S, 2000)
    assert len(remembered) <= 2001


def test_delayed_sweep_does_not_mistake_its_own_stall_for_silence() -> None:
    links = Links(10, TIMING)
    links.sweep(100.0)
    links.add(link("n1", 100.5))
    links.sweep(160.0)
    assert all(held.is_open for held in links)
    links.sweep(162.0)
    links.sweep(164.0)
    assert not any(held.is_open for held in links)


def test_removing_a_link_is_idempotent_and_spares_its_successor() -> None:
    links = Links(10, TIMING)
    old, new = link("n1", 1.0), link("n1", 2.0)
    links.add(old)
    assert links.remove(old)
    links.add(new)
    assert not links.remove(old)
    assert links.get("n1") is new


def test_only_long_replays_are_recorded_during_a_reconnect_storm() -> None:
    queue = create_queue()
    queue.add(replace(change(0, "alone"), mode=Mode.RETURNING))
    assert len(queue.pop_due(0.0, 100)) == 1
    for number in range(STORM_NODES + 1):
        queue.add(replace(change(0, f"n{number}"), mode=Mode.REPLAYING))
    queue.add(change(0, "n0"))
    assert [change.change.node for change in queue.pop_due(0.0, 100)] == ["n0"]
    assert queue.wait_s(0.0) == TRANSIENT_DELAY_S
    assert len(queue.pop_due(TRANSIENT_DELAY_S, 100)) == STORM_NODES


def announced_intervals(held: Link) -> list[int]:
    return [frame.heartbeat_timing.heartbeat_interval.seconds for frame in held._outbox]  # noqa: SLF001


def test_link_timeout_uses_the_interval_sent_to_its_agent() -> None:
    links = Links(10_000, TIMING)
    present = link("present", 0.0)
    links.add(present)
    links.set_node_count(10_000)
    assert not links.is_alive(present, 4.0), "it has not been told the new timing yet"
    for nodes in (10_000, 9_000):
        links.set_node_count(nodes)
        links.send_timing_updates(0.0)
    assert announced_intervals(present) == [40]
    assert links.is_alive(present, 59.0)
    links.set_node_count(2)
    links.send_timing_updates(39.0)
    assert announced_intervals(present) == [40, 1]
    assert links.is_alive(present, 45.0), "the new timing may still be under way"
    assert not links.is_alive(present, 100.0)


def test_timing_updates_are_sent_in_limited_batches() -> None:
    links = Links(10_000, TIMING)
    for number in range(600):
        links.add(link(f"n{number}", 0.0))
    links.set_node_count(600)
    for expected_count in (250, 500, 600, 600):
        links.send_timing_updates(0.0)
        assert sum(len(announced_intervals(held)) for held in links) == expected_count


def test_node_that_changes_again_keeps_its_place_in_the_queue() -> None:
    queue = create_queue()
    for node in ("n1", "n2", "n1"):
        queue.add(change(0, node))
    assert queue.pop_due(100.0, 1)[0].change.node == "n1"


@given(
    st.lists(
        st.tuples(st.sets(st.sampled_from("abcd")), st.sampled_from([1, 500, 550, 2000]), st.integers(1, 3)),
        min_size=10,
    )
)
def test_sweeps_match_a_check_of_every_link(steps: list[tuple[set[str], int, int]]) -> None:
    links, now_s = Links(10_000, TIMING), 0.0
    for active_nodes, node_count, elapsed_s in steps:
        for node in active_nodes:
            if (existing_link := links.get(node)) is None:
                links.add(link(node, now_s))
            else:
                existing_link.record_activity(now_s)
        now_s += elapsed_s
        expected_open = [links.is_alive(link, now_s) for link in links]
        links.sweep(now_s)
        assert [link.is_open for link in links] == expected_open
        links.set_node_count(node_count)
        links.send_timing_updates(now_s)
        for other_link in links:
            assert 1 / RETIME_FACTOR <= other_link.interval_s / links.timing.interval_s <= RETIME_FACTOR
            if not other_link.is_open:
                links.remove(other_link)


def test_sweep_skips_links_that_cannot_have_timed_out() -> None:
    links = Links(10, TIMING)
    links.add(link("n1", 100.0))
    with patch.object(links, "is_alive") as is_alive:
        links.sweep(101.0)
    is_alive.assert_not_called()


@pytest.mark.parametrize("kind", ["goodbye", "replicas"])
async def test_broadcast_wakes_one_slice_of_senders_per_iteration(kind: str) -> None:
    links, sent_count = Links(10_000, TIMING), 0

    async def send_first_frame(sender: Link) -> None:
        nonlocal sent_count
        sender.supports_replicas = True
        links.add(sender)
        assert (await anext(sender.frames())).HasField(kind)
        sent_count += 1

    async with asyncio.TaskGroup() as tasks:
        for number in range(3 * SLICE_SIZE):
            tasks.create_task(send_first_frame(link(f"n{number}", 0.0)))
        await asyncio.sleep(0)
        if kind == "goodbye":
            links.close_all(nodelink_pb2.LINK_END_MOVED, "moved", "the domain has moved")
            assert not any(link.is_open for link in links)
        else:
            links.advertise(ReplicaAddresses(controllers=["r1:7443"]))
        for iteration in range(5):
            assert sent_count <= iteration * SLICE_SIZE
            await asyncio.sleep(0)
        assert sent_count == len(links)
