"""Tests tracking of durable stream positions. See `test_session_acknowledgement` for complete sessions."""

import pytest

from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.sync.acknowledgement import Acknowledgements
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import write_node

NOW_MS = 1_000


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    region = child_controller(root, "region-a-control", "region-a")
    write_node(region, "region-a")
    write_node(region, "region-a")
    return region


@pytest.fixture
def own(region: MemoryController) -> StreamId:
    """A region stream with two events."""
    return StreamId("region-a", region.identity.origin, Lane.STATE)


def towards_the_root(region: MemoryController, *, stores_blobs: bool = False) -> Acknowledgements:
    state = region.state
    scope = LinkScope(state, "region-a", "region-a-control", PeerRole.PARENT)
    scope.peer_domain = ROOT
    outbox = Outbox(state, scope.is_sent, 0, 1 << 20)
    return Acknowledgements(state, "region-a", scope, outbox, stores_blobs=stores_blobs)


def ack(stream: StreamId, sequence: int, durable_at: str = ROOT) -> sync_pb2.Ack:
    entry = sync_pb2.StreamAck(stream=stream_to_message(stream), sequence=sequence)
    return sync_pb2.Ack(durable_at=durable_at, streams=[entry])


def test_acknowledgement_is_capped_at_the_stored_position(region: MemoryController, own: StreamId) -> None:
    both = towards_the_root(region)
    assert both.handle_ack(ack(own, 99), ROOT, NOW_MS) == {own: 2}
    assert both.acked == {own: 2}


def test_acknowledged_position_never_decreases(region: MemoryController, own: StreamId) -> None:
    both = towards_the_root(region)
    both.handle_ack(ack(own, 2), ROOT, NOW_MS)
    both.handle_ack(ack(own, 1), ROOT, NOW_MS)
    both.record_peer_position(own, 1)
    assert both.acked == {own: 2}


def test_upstream_acknowledgement_is_not_attributed_to_the_peer(region: MemoryController, own: StreamId) -> None:
    both = towards_the_root(region)
    assert both.handle_ack(ack(own, 2, durable_at="higher"), ROOT, NOW_MS) == {own: 2}
    assert both.acked == {}


def test_sync_debt_shrinks_with_acknowledgements(region: MemoryController, own: StreamId) -> None:
    both = towards_the_root(region)
    before = both.debt(NOW_MS).events
    both.handle_ack(ack(own, 2), ROOT, NOW_MS)
    assert before - both.debt(NOW_MS).events == 2


def test_telemetry_position_is_not_an_acknowledgement(region: MemoryController) -> None:
    both = towards_the_root(region)
    telemetry = StreamId("region-a", region.identity.origin, Lane.TELEMETRY)
    both.record_peer_position(telemetry, 3)
    assert both.acked == {}
    both.record_received(telemetry, 3)
    assert both.acked == {telemetry: 3}


def test_telemetry_is_not_acknowledged_before_blobs_are_compared(region: MemoryController) -> None:
    both = towards_the_root(region, stores_blobs=True)
    assert both.telemetry_frames() == []


def test_stream_listed_twice_is_reported_once(region: MemoryController, own: StreamId) -> None:
    [frame] = towards_the_root(region).build_ack_frames([own, own])
    [position] = frame.ack.streams
    assert (frame.ack.durable_at, position.sequence) == ("region-a", 2)
