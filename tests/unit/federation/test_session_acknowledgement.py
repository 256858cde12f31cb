"""Tests flow control and durability acknowledgements in a sync session."""

from federation.events.aspects import INVENTORY
from federation.events.identifiers import Lane, StreamId
from federation.sync.credit import MAX_CREDIT_BYTES
from federation.sync.handshake import CREDIT_BYTES, VERSIONS
from souverix.internal.v1 import sync_pb2
from souverix.v1 import observation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import connect_and_sync, exchange_frames, open_session


def write_large_policy(region: MemoryController) -> None:
    """Only control events may use all of the credit."""
    region.write_policy("region-a", "x" * 100_000)


def test_sending_is_limited_by_peer_credit(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    parent_end.holds_ingests = True
    for _ in range(40):
        write_large_policy(region)
    child_end.wake()
    exchange_frames(child_end, parent_end)

    in_flight = sum(len(e) for batch in child_end.batches_sent() for e in batch.events)
    assert CREDIT_BYTES <= in_flight < CREDIT_BYTES + 256 * 1024
    assert root.state.received(StreamId("region-a", region.identity.origin, Lane.CONTROL)) == 0

    parent_end.holds_ingests = False
    for effect in parent_end.held:
        parent_end.ingest(effect)
    exchange_frames(child_end, parent_end)
    assert root.state.received(StreamId("region-a", region.identity.origin, Lane.CONTROL)) == 40
    assert child_end.session.is_in_sync


def test_peer_that_exceeds_its_credit_is_disconnected(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    parent_end.holds_ingests = True
    child_end.take(sync_pb2.Frame(credit=sync_pb2.Credit(bytes=1 << 40)))  # Credit that the peer never granted.
    for _ in range(40):
        write_large_policy(region)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert "credit" in parent_end.closed.message


def test_excessive_credit_is_capped(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, _ = connect_and_sync(region, root)
    child_end.take(sync_pb2.Frame(credit=sync_pb2.Credit(bytes=1 << 62)))
    for _ in range(200):
        write_large_policy(region)
    child_end.wake()
    in_flight = sum(len(e) for batch in child_end.batches_sent() for e in batch.events)
    assert MAX_CREDIT_BYTES <= in_flight < MAX_CREDIT_BYTES + 256 * 1024


def test_events_are_acknowledged_only_once_they_are_durable(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root)
    parent_end.holds_ingests = True
    region.write_policy("region-a", "v1")
    stream = StreamId("region-a", region.identity.origin, Lane.CONTROL)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert child_end.session.acked.get(stream, 0) == 0
    assert child_end.session.debt(region.now_ms).events == 1

    parent_end.ingest(parent_end.held[0])
    exchange_frames(child_end, parent_end)

    assert child_end.session.acked[stream] == 1
    assert child_end.acknowledged[-1].domain == ROOT
    assert child_end.acknowledged[-1].positions == {stream: 1}
    assert child_end.session.debt(region.now_ms).events == 0


def test_events_that_the_peer_already_has_are_acknowledged_at_the_start(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    region.write_policy("region-a", "v1")
    connect_and_sync(region, root)
    child_end, _ = connect_and_sync(region, root)
    stream = StreamId("region-a", region.identity.origin, Lane.CONTROL)
    assert child_end.acknowledged[0].domain == ROOT
    assert child_end.acknowledged[0].positions[stream] == 1


def test_position_beyond_the_last_write_acknowledges_nothing(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    region.write_policy("region-a", "v1")
    child_end, parent_end = open_session(region, root)
    child_end.outgoing.clear()
    hello = sync_pb2.Hello(versions=VERSIONS, controller=root.name, domain=ROOT, credit_bytes=1000)
    child_end.take(sync_pb2.Frame(hello=hello))
    child_end.take(sync_pb2.Frame(have_digests=sync_pb2.HaveDigests(last=True)))
    ahead = sync_pb2.StreamPosition(stream=region.commits[-1].batches[0].stream, sequence=99)
    child_end.take(sync_pb2.Frame(have_positions=sync_pb2.HavePositions(positions=[ahead], last=True)))
    assert parent_end.closed is None
    assert child_end.acknowledged == []
    assert child_end.comparison is not None
    assert child_end.comparison.lost_incarnation == "1"


def write_inventory(controller: MemoryController, domain: str, digest: str) -> StreamId:
    inventory = observation_pb2.Inventory(blobs=[observation_pb2.BlobRef(name="packages", digest=digest)])
    controller.submit(lambda p: p.write(domain, "nodes/n1", INVENTORY, inventory, principal="node:n1"))
    return StreamId(domain, controller.identity.origin, Lane.TELEMETRY)


def test_telemetry_is_acknowledged_once_its_blobs_arrive_and_holds_no_credit(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    child_end, parent_end = connect_and_sync(region, root, parent_settings={"stores_blobs": True})
    parent_end.execute_effects(parent_end.session.on_blobs_checked(root.now_ms))
    stream = write_inventory(region, "region-a", "first")
    write_inventory(region, "region-a", "second")
    parent_end.session.delay_ack(stream, 2, ["second"])
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert root.state.received(stream) == 2
    assert child_end.session.acked[stream] == 1
    assert not child_end.session.is_in_sync
    returned = sum(f.credit.bytes for f in parent_end.sent if f.HasField("credit"))
    assert returned == sum(len(e) for batch in child_end.batches_sent() for e in batch.events)

    parent_end.execute_effects(parent_end.session.on_chunk_resolved("second", root.now_ms))
    exchange_frames(child_end, parent_end)
    assert child_end.session.acked[stream] == 2
    assert child_end.session.is_in_sync


def test_a_position_acknowledges_telemetry_only_after_its_blobs_were_compared(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    stream = write_inventory(region, "region-a", "first")
    connect_and_sync(region, root)
    child_end, parent_end = connect_and_sync(region, root, parent_settings={"stores_blobs": True})
    assert stream not in child_end.session.acked
    assert all(stream not in ack.positions for ack in child_end.acknowledged)
    assert not child_end.batches_sent()
    parent_end.session.delay_ack(stream, 1, ["first"])
    parent_end.execute_effects(parent_end.session.on_blobs_checked(root.now_ms))
    exchange_frames(child_end, parent_end)
    assert child_end.session.acked.get(stream, 0) == 0
    parent_end.execute_effects(parent_end.session.on_chunk_resolved("first", root.now_ms))
    exchange_frames(child_end, parent_end)
    assert child_end.session.acked[stream] == 1
    assert child_end.session.is_in_sync


def test_upstream_acknowledgements_are_forwarded_to_the_affected_children(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.write_policy("edge-a1", "v1")
    child_end, parent_end = connect_and_sync(zone, region)
    own = StreamId("edge-a1", zone.identity.origin, Lane.CONTROL)
    regions = StreamId("region-a", root.identity.origin, Lane.CONTROL)

    parent_end.execute_effects(parent_end.session.forward_upstream_ack(ROOT, {own: 1, regions: 4}, region.now_ms))
    exchange_frames(child_end, parent_end)

    assert child_end.acknowledged[-1].domain == ROOT
    assert child_end.acknowledged[-1].positions == {own: 1}
    assert child_end.session.acked[own] == 1


def test_upstream_acknowledgements_are_paginated(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", "region-a")
    _, parent_end = connect_and_sync(region, root)
    parent_end.sent.clear()
    many = {
        StreamId("region-a", region.identity.origin._replace(incarnation=str(n)), Lane.STATE): 1 for n in range(1, 2502)
    }
    parent_end.execute_effects(parent_end.session.forward_upstream_ack("higher", many, root.now_ms))
    assert [len(frame.ack.streams) for frame in parent_end.sent] == [1000, 1000, 501]


def test_acknowledgement_of_an_unnamed_stream_ends_the_session(
    root: MemoryController, region: MemoryController
) -> None:
    child_end, _ = connect_and_sync(region, root)
    ack = sync_pb2.Ack(durable_at=ROOT, streams=[sync_pb2.StreamAck(sequence=1)])
    child_end.take(sync_pb2.Frame(ack=ack))
    assert child_end.closed is not None
    assert child_end.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
