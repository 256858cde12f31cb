"""Tests that batched heartbeats are validated and equivalent to individual heartbeats."""

import math
import random

import pytest

from controller.fleet.connectivity.table import MAX_BACKLOG, ConnectivityTable
from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink.link import Link
from controller.nodelink.relay.heartbeats import RelayHeartbeats
from controller.nodelink.reports import LinkProtocolError
from controller.nodelink.session_states import NodeSession
from souverix.agent.v1 import nodelink_pb2, relay_pb2

NODES = 100


def link_of(number: int) -> Link:
    session = NodeSession(b"t")
    timing = LinkTiming(0, 1.0, 250.0, 2.0)
    return Link(f"n{number}", "zone", "s", "r", session, nodelink_pb2.Fence(), 0.0, lambda: True, timing)


def linked_table() -> ConnectivityTable:
    table = ConnectivityTable()
    for number in range(NODES):
        table.record_connect(f"n{number}", "zone", 0, 0.0)
    return table


@pytest.fixture
def table() -> ConnectivityTable:
    return linked_table()


@pytest.fixture
def heartbeats(table: ConnectivityTable) -> RelayHeartbeats:
    heartbeats = RelayHeartbeats(table)
    for number in range(NODES):
        heartbeats.reserve_index(number)
        heartbeats.attach_link(number, link_of(number))
    return heartbeats


def test_batches_equal_single_heartbeats(table: ConnectivityTable, heartbeats: RelayHeartbeats) -> None:
    single = linked_table()
    rng = random.Random(7)
    for round_number in range(1, 30):
        heard = rng.sample(range(NODES), 60)
        rtts_us = [rng.choice((0, rng.randrange(1, 3_000_000))) for _ in heard]
        backlogs = [rng.choice((0, rng.randrange(1000))) for _ in heard]
        batch = relay_pb2.HeartbeatBatch(nodes=heard, rtts_us=rtts_us, backlogs=backlogs)
        heartbeats.apply_batch(batch, float(round_number))
        for number, rtt_us, backlog in zip(heard, rtts_us, backlogs, strict=True):
            rtt_s = rtt_us / 1e6 if rtt_us else None
            single.record_heartbeat(f"n{number}", rtt_s, backlog, float(round_number))
    for number in range(NODES):
        batched, alone = (t.get_measurements(f"n{number}", 99.0) for t in (table, single))
        assert batched is not None
        assert alone is not None
        assert batched.rtt_s == pytest.approx(alone.rtt_s)
        assert (batched.last_seen_s, batched.in_sync_s, batched.backlog) == (
            alone.last_seen_s,
            alone.in_sync_s,
            alone.backlog,
        )
    due, one_by_one = next(table.sweep(99.0)), next(single.sweep(99.0))
    assert [c.node for c in due] == [c.node for c in one_by_one]


def test_batch_without_columns_means_no_backlog_and_no_measurements(
    table: ConnectivityTable, heartbeats: RelayHeartbeats
) -> None:
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[3], backlogs=[5]), 1.0)
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[3]), 2.0)
    measured = table.get_measurements("n3", 2.0)
    assert measured is not None
    assert (measured.backlog, measured.rtt_s, measured.last_seen_s) == (0, None, 2.0)


def test_a_heartbeat_keeps_the_link_of_its_node_alive() -> None:
    table = linked_table()
    heartbeats = RelayHeartbeats(table)
    links = [link_of(number) for number in range(2)]
    for number, link in enumerate(links):
        heartbeats.reserve_index(number)
        heartbeats.attach_link(number, link)
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[1]), 5.0)
    assert [link.heard_s for link in links] == [0.0, 5.0]


def test_rows_are_looked_up_again_after_nodes_are_removed(
    table: ConnectivityTable, heartbeats: RelayHeartbeats
) -> None:
    table.forget("n1")
    table.record_connect("stranger", "zone", 0, 0.5)
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[1, 2], backlogs=[9, 9]), 3.0)
    stranger, other = table.get_measurements("stranger", 3.0), table.get_measurements("n2", 3.0)
    assert stranger is not None
    assert other is not None
    assert (stranger.last_seen_s, stranger.backlog) == (0.5, 0)
    assert (other.last_seen_s, other.backlog) == (3.0, 9)


def test_heartbeats_for_a_closed_link_are_ignored(table: ConnectivityTable, heartbeats: RelayHeartbeats) -> None:
    heartbeats.detach_link(4)
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[4]), 3.0)
    measured = table.get_measurements("n4", 3.0)
    assert measured is not None
    assert measured.last_seen_s == 0.0


@pytest.mark.parametrize(
    ("batch", "complaint"),
    [
        ({"nodes": [1, NODES]}, f"unknown node index {NODES}"),
        ({"nodes": [2**32 - 1]}, "unknown node index"),
        ({"nodes": [1, 2], "rtts_us": [5]}, "rtts_us has 1 entries for 2 nodes"),
        ({"nodes": [], "backlogs": [5]}, "backlogs has 1 entries for 0 nodes"),
    ],
)
def test_invalid_batch_is_rejected_with_a_reason(
    heartbeats: RelayHeartbeats, batch: dict[str, list[int]], complaint: str
) -> None:
    with pytest.raises(LinkProtocolError, match=complaint):
        heartbeats.apply_batch(relay_pb2.HeartbeatBatch(**batch), 1.0)


def test_a_freed_index_is_unknown(heartbeats: RelayHeartbeats) -> None:
    heartbeats.detach_link(1)
    heartbeats.release_index(1)
    with pytest.raises(LinkProtocolError, match="unknown node index 1"):
        heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[1]), 1.0)


def test_extreme_numbers_are_clamped(table: ConnectivityTable, heartbeats: RelayHeartbeats) -> None:
    heartbeats.apply_batch(relay_pb2.HeartbeatBatch(nodes=[1], rtts_us=[2**32 - 1], backlogs=[2**64 - 1]), 1.0)
    measured = table.get_measurements("n1", 1.0)
    assert measured is not None
    assert measured.backlog == MAX_BACKLOG
    assert measured.rtt_s is not None
    assert math.isfinite(measured.rtt_s)
