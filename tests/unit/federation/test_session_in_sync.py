"""Tests the in-sync state, heartbeats and dead peer detection."""

import pytest

from federation.events.clock import ms_to_hlc
from federation.sync.phases import SyncPhase
from federation.sync.settings import HEARTBEAT_MS
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller
from tests.unit.federation.session_wire import connect_and_sync, exchange_frames, open_session, policy_versions


def test_session_is_out_of_sync_from_a_commit_until_its_acknowledgement(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    levels = [child_end.session.is_in_sync]
    region.write_policy("region-a", "v1")
    levels.append(child_end.session.is_in_sync)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    levels.append(child_end.session.is_in_sync)
    assert levels == [True, False, True]
    assert parent_end.session.peer_in_sync


def test_peer_that_sends_batches_is_out_of_sync_until_it_reports_otherwise(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    assert parent_end.session.peer_in_sync
    parent_end.holds_ingests = True
    region.write_policy("region-a", "v1")
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert not parent_end.session.peer_in_sync


def test_one_shot_session_closes_once_both_sides_are_in_sync(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    child_end, parent_end = connect_and_sync(region, root, keep_open=False)
    assert policy_versions(root, "region-a") == {"v1"}
    for side in (child_end, parent_end):
        assert side.closed is not None
        assert side.closed.reason == sync_pb2.GOODBYE_REASON_IN_SYNC
        assert side.session.phase is SyncPhase.CLOSED
    assert child_end.session.last_in_sync_ms == region.now_ms


def test_heartbeat_is_sent_when_idle_and_measures_clock_skew(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    child_end.sent.clear()
    region.now_ms += HEARTBEAT_MS - 1
    child_end.tick()
    assert child_end.sent == []
    region.now_ms += 1
    child_end.tick()
    assert child_end.kinds_sent() == ["heartbeat"]
    exchange_frames(child_end, parent_end)
    assert parent_end.session.heartbeats.peer_clock_ms(root.now_ms, root.now_ms) == region.now_ms
    assert parent_end.session.heartbeats.peer_clock_ms(root.now_ms + 7, root.now_ms + 7) == region.now_ms + 7


def test_backward_jump_of_the_peer_clock_is_detected_immediately(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    true_ms, region.now_ms = region.now_ms, region.now_ms + 86_400_000
    _, parent_end = connect_and_sync(region, root)
    assert parent_end.session.heartbeats.peer_clock_ms(root.now_ms, true_ms) == true_ms + 86_400_000
    heartbeat = sync_pb2.Heartbeat(clock=ms_to_hlc(true_ms), pong_ms=root.now_ms)
    parent_end.take(sync_pb2.Frame(heartbeat=heartbeat))
    assert parent_end.session.heartbeats.peer_clock_ms(root.now_ms, true_ms) == true_ms


def test_heartbeat_interval_follows_the_strategy(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, _ = connect_and_sync(region, root, heartbeat_ms=100)
    child_end.sent.clear()
    for _ in range(5):
        region.now_ms += 100
        child_end.take(sync_pb2.Frame(heartbeat=sync_pb2.Heartbeat()))
        child_end.tick()
    assert child_end.kinds_sent() == ["heartbeat"] * 5


@pytest.mark.parametrize("stage", ["handshake", "syncing"])
def test_silent_peer_is_disconnected(root: MemoryController, stage: str) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    below, _ = open_session(region, root) if stage == "handshake" else connect_and_sync(region, root)
    region.now_ms += 3 * HEARTBEAT_MS
    below.tick()
    assert below.closed is not None
    assert "timed out" in below.closed.message
    assert below.session.phase is SyncPhase.CLOSED
