"""Tests rejected peers, unexpected frames and session shutdown."""

import pytest

from federation.events.identifiers import Lane, StreamId
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import SessionEnd, connect_and_sync, exchange_frames, open_session


def test_unconfigured_peer_is_rejected(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = open_session(region, root, parent_settings={"peers": {"someone-else": ""}})
    exchange_frames(child_end, parent_end)
    for side in (child_end, parent_end):
        assert side.closed is not None
        assert side.closed.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER
    assert child_end.live == parent_end.live == 0


def test_peer_from_the_wrong_domain_is_rejected(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = open_session(region, root, parent_settings={"peers": {region.name: "region-b"}})
    exchange_frames(child_end, parent_end)
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER


def test_peer_without_a_common_version_is_rejected(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = open_session(region, root)
    hello = sync_pb2.Hello(versions=[99], controller=region.name, domain="region-a")
    parent_end.take(sync_pb2.Frame(hello=hello))
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_VERSION


class AtCapacity:
    """Rejects every session as busy."""

    def try_admit(self, controller: str, backlog_events: int) -> int | None:
        return 1234

    def release(self, controller: str) -> None: ...


def test_excess_replays_are_rejected_with_a_retry_delay(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = open_session(region, root, parent_settings={"replay_limit": AtCapacity()})
    exchange_frames(child_end, parent_end)
    assert child_end.closed is not None
    assert child_end.closed.reason == sync_pb2.GOODBYE_REASON_BUSY
    assert child_end.closed.retry_after_ms == 1234


FRAMES = {
    "hello": sync_pb2.Frame(hello=sync_pb2.Hello()),
    "have_digests": sync_pb2.Frame(have_digests=sync_pb2.HaveDigests()),
    "have_positions": sync_pb2.Frame(have_positions=sync_pb2.HavePositions()),
    "batches": sync_pb2.Frame(batches=sync_pb2.EventBatches()),
    "ack": sync_pb2.Frame(ack=sync_pb2.Ack()),
    "credit": sync_pb2.Frame(credit=sync_pb2.Credit()),
    "forward": sync_pb2.Frame(forward=sync_pb2.Forward()),
    "want_chunks": sync_pb2.Frame(want_chunks=sync_pb2.WantChunks()),
    "heartbeat": sync_pb2.Frame(heartbeat=sync_pb2.Heartbeat()),
    "none": sync_pb2.Frame(),
}


@pytest.mark.parametrize("kind", sorted(set(FRAMES) - {"hello"}))
def test_first_frame_must_be_a_handshake(root: MemoryController, kind: str) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = open_session(region, root)
    assert_out_of_place(parent_end, kind)


@pytest.mark.parametrize("kind", ["hello", "have_digests", "have_positions", "none"])
def test_opening_frames_are_rejected_later_in_the_session(root: MemoryController, kind: str) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = connect_and_sync(region, root)
    assert_out_of_place(parent_end, kind)


def assert_out_of_place(side: SessionEnd, kind: str) -> None:
    side.take(FRAMES[kind])
    assert side.closed is not None
    assert side.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert kind in side.closed.message
    assert side.kinds_sent()[-1] == "goodbye"


def test_batches_without_a_stream_end_the_session(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = connect_and_sync(region, root)
    batches = sync_pb2.EventBatches(batches=[event_pb2.EventBatch()])
    parent_end.take(sync_pb2.Frame(batches=batches))
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR


def test_forwards_and_chunks_are_passed_to_the_driver(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = connect_and_sync(region, root)
    frames = [FRAMES["forward"], FRAMES["want_chunks"]]
    for frame in frames:
        parent_end.take(frame)
    assert parent_end.passed == frames
    assert parent_end.closed is None


def test_goodbye_ends_the_session_with_the_peers_reason(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    child_end.execute_effects(child_end.session.close(sync_pb2.GOODBYE_REASON_SHUTDOWN, "going down"))
    exchange_frames(child_end, parent_end)
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_SHUTDOWN
    assert "going down" in parent_end.closed.message


def test_closed_session_does_nothing_more(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    child_end.execute_effects(child_end.session.close(sync_pb2.GOODBYE_REASON_SHUTDOWN, "going down"))
    exchange_frames(child_end, parent_end)
    session, now = child_end.session, region.now_ms
    region.write_policy("region-a", "v1")
    stream = StreamId("region-a", region.identity.origin, Lane.CONTROL)
    assert session.on_frame(FRAMES["heartbeat"], now, 0) == []
    assert session.on_commit(now, tree_changed=True) == []
    assert session.on_ingested([stream], 1, now) == []
    assert session.on_log_read([event_pb2.Commit()], now) == []
    assert session.tick(now + 1_000_000, 0) == []
    assert session.announce_in_sync(now, 0) == []
    assert session.forward_upstream_ack(ROOT, {stream: 1}, now) == []
    assert session.close(0, "again") == []
    assert not session.is_in_sync
