"""Tests starting, resuming, rejecting and closing sync sessions over real sockets."""

from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.errors.exceptions import JournalClosed
from controller.eventlog.errors import LogUnavailable
from federation.events.chain import extend_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_channel import MemoryLink
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


async def test_child_learns_its_tree_position_at_first_contact(pair: ControllerTree) -> None:
    record = pair["zone"].replica.state.authority.records["zone"]
    assert record.master_of_record == "zone-control"
    assert pair["zone"].replica.state.authority.get_path("zone") == ("global", "zone")


async def test_events_flow_both_ways(pair: ControllerTree) -> None:
    await pair["global"].create_policy("global", "from-above")
    await pair["zone"].create_policy("zone", "from-below")
    await until(lambda: pair["zone"].has_policy("global", "from-above"), "the parent's policy below")
    await until(lambda: pair["global"].has_policy("zone", "from-below"), "the child's policy above")


async def test_sync_with_the_parent_implies_nothing_about_a_disconnected_child(tree: ControllerTree) -> None:
    root, region = tree.add("global"), tree.add("region", "global")
    tree.add("island", "region")
    await root.start()
    await region.start()
    await until(lambda: region.replica.state.authority.get_path("island"), "the child's domain")
    await until(lambda: region.links.in_sync_since_s("global-control"), "a sync with the parent")
    await root.stop()
    await until(lambda: region.links.parent is None, "the end of the session")
    assert region.links.known_until_s("global-control", 0) is not None
    assert region.links.known_until_s("island-control", 0) is None


async def test_sessions_resume_by_position_after_disconnects(tree: ControllerTree) -> None:
    tree.add("global")
    link = MemoryLink(tree["global"].address)
    tree.add("zone", "global", dial=link.address)
    await tree.start()
    zone, root = tree["zone"], tree["global"]
    for number in range(3):
        link.cut()
        await until(lambda: not zone.session_up(), "the child sees the cut")
        await zone.create_policy("zone", f"cut-off-{number}")
        link.heal()
        await until(lambda n=number: root.has_policy("zone", f"cut-off-{n}"), "the write above")
    held = {s: h.received for s, h in zone.replica.state.streams.items() if s.domain == "zone"}
    await until(lambda: all(root.replica.state.received(s) == n for s, n in held.items()), "equal streams")
    # Nothing was stored twice: each of the child's events is in exactly one of the parent's commits.
    mine = [s for s in held if s.origin.controller == "zone-control"]
    offset, seen = 0, dict.fromkeys(mine, 0)
    while commits := await root.replica.read_commits(offset, 1 << 20):
        for commit in commits:
            for batch in commit.batches:
                for stream in mine:
                    if (
                        batch.stream.controller == "zone-control"
                        and batch.stream.lane == int(stream.lane)
                        and batch.stream.domain == stream.domain
                    ):
                        assert batch.first_sequence == seen[stream] + 1
                        seen[stream] = batch.signature.sequence
        offset += len(commits)
    assert seen == {stream: held[stream] for stream in mine}
    await tree.stop()


async def test_unregistered_controller_is_rejected_as_unknown(childless: ControllerTree) -> None:
    stranger = ScriptedChild(childless["global"], "stranger", "zone")
    await stranger.handshake()
    goodbye = await stranger.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER
    assert "stranger" in goodbye.message
    assert await stranger.ended()


async def test_incompatible_child_receives_the_supported_versions(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.handshake(versions=[99])
    assert (await child.receive("goodbye")).reason == sync_pb2.GOODBYE_REASON_VERSION
    assert await child.ended()


async def test_standby_reports_that_it_is_not_the_leader(childless: ControllerTree) -> None:
    root = childless["global"]
    with patch.object(root.replica, "journal", side_effect=JournalClosed("a standby")):
        child = ScriptedChild(root, "zone-control", "zone")
        assert (await child.receive("goodbye")).reason == sync_pb2.GOODBYE_REASON_NOT_LEADER
        assert await child.ended()


async def test_losing_leadership_closes_sessions_and_the_child_reconnects(childless: ControllerTree) -> None:
    root, zone = childless["global"], childless["zone"]
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin()
    await root.log.leases[-1].release()
    goodbye = await child.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_NOT_LEADER
    await zone.start()
    await until(zone.session_up, "a session with the next leadership")
    await zone.create_policy("zone", "afterwards")
    await until(lambda: root.has_policy("zone", "afterwards"), "a write after the change of leader")


async def test_newer_session_of_a_child_replaces_the_earlier_one(childless: ControllerTree) -> None:
    root = childless["global"]
    first = ScriptedChild(root, "zone-control", "zone")
    await first.begin()
    second = ScriptedChild(root, "zone-control", "zone")
    await second.begin()
    goodbye = await first.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_REPLACED
    assert await first.ended()
    second.call.cancel()


@pytest.mark.parametrize(
    ("frame", "why"), [({"ack": sync_pb2.Ack()}, "unexpected frame ack"), ({}, "unexpected frame none")]
)
async def test_unexpected_frame_closes_the_session_with_a_reason(
    childless: ControllerTree, frame: dict[str, object], why: str
) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.send(**frame)
    goodbye = await child.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert why in goodbye.message
    assert await child.ended()


async def test_malformed_frame_closes_only_the_session(pair: ControllerTree) -> None:
    root = pair["global"]
    call: Any = root.channel.stream_stream("/souverix.internal.v1.SyncService/Connect")()
    await call.write(b"\xff\xff\xff no message")
    response = sync_pb2.ConnectResponse.FromString(await call.read())
    assert response.frame.goodbye.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert await call.read() is grpc.aio.EOF
    assert pair["zone"].session_up()
    await pair["zone"].create_policy("zone", "unharmed")
    await until(lambda: root.has_policy("zone", "unharmed"), "the other session goes on")


async def test_empty_batches_frame_closes_the_session(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    await child.send(batches=sync_pb2.EventBatches())
    goodbye = await child.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR
    assert "empty event frame" in goodbye.message


async def test_quarantined_batch_blocks_only_its_own_stream(childless: ControllerTree) -> None:
    root = childless["global"]
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin()
    held = root.links.children["zone-control"]
    bad = StreamId("zone", Origin("forger", "1"), Lane.STATE)
    good = StreamId("zone", Origin("honest", "1"), Lane.STATE)

    def build_batch(stream: StreamId, sequence: int, chain_hash: bytes) -> event_pb2.EventBatch:
        signature = event_pb2.BatchSignature(sequence=sequence, chain_hash=chain_hash, key_id="none")
        return event_pb2.EventBatch(
            stream=stream_to_message(stream), first_sequence=sequence, events=[b""], signature=signature
        )

    await child.send(batches=sync_pb2.EventBatches(batches=[build_batch(bad, 1, b"forged")]))
    await child.send(batches=sync_pb2.EventBatches(batches=[build_batch(bad, 2, b"what follows")]))
    hash_ = extend_chain(root.replica.state.chain_hash(good), [b""])
    await child.send(batches=sync_pb2.EventBatches(batches=[build_batch(good, 1, hash_)]))
    await until(lambda: root.replica.state.received(good) == 1, "the other stream's event")
    assert root.links.children["zone-control"] is held
    assert held.closed is None
    child.call.cancel()


async def test_events_received_while_the_log_is_full_are_accepted_later_in_the_session(
    pair: ControllerTree, caplog: pytest.LogCaptureFixture
) -> None:
    root, zone = pair["global"], pair["zone"]
    session = zone.links.parent
    with patch.object(root.log, "append", side_effect=LogUnavailable("the disk is full")):
        await zone.create_policy("zone", "late")
        await until(lambda: "sync paused: event log unavailable" in caplog.text, "a refusal")
        assert not root.has_policy("zone", "late")
    await until(lambda: root.has_policy("zone", "late"), "what was written meanwhile")
    assert zone.links.parent is session


@pytest.mark.parametrize(("replica", "goes_on"), [("r1", True), ("r2", False)])
async def test_link_survives_a_peer_certificate_change(childless: ControllerTree, replica: str, goes_on: bool) -> None:
    links = childless["global"].links
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin(replica="r1")
    await child.send(heartbeat=sync_pb2.Heartbeat(level=True))
    since_s = await until(lambda: links.in_sync_since_s("zone-control"), "all that the child had")
    links.children["zone-control"].certificate = "earlier"
    successor = ScriptedChild(childless["global"], "zone-control", "zone")
    await successor.begin(replica=replica)
    assert links.in_sync_since_s("zone-control") == (since_s if goes_on else None)


async def test_gap_closes_the_session_so_that_positions_are_compared_again(childless: ControllerTree) -> None:
    child = ScriptedChild(childless["global"], "zone-control", "zone")
    await child.begin()
    stream = stream_to_message(StreamId("zone", Origin("hasty", "1"), Lane.STATE))
    signature = event_pb2.BatchSignature(sequence=5, chain_hash=b"x", key_id="none")
    batch = event_pb2.EventBatch(stream=stream, first_sequence=5, events=[b""], signature=signature)
    await child.send(batches=sync_pb2.EventBatches(batches=[batch]))
    assert "gap in the received events" in (await child.receive("goodbye")).message
    assert await child.ended()


async def test_request_to_truncate_unknown_events_closes_the_session(pair: ControllerTree) -> None:
    """The parent sends nothing after its request, so the link would otherwise stall."""
    zone, root = pair["zone"], pair["global"]
    first = root.links.children[zone.name]
    stream = next(s for s in root.replica.state.streams if s.origin.controller == root.name)
    demand = sync_pb2.Truncate()
    demand.streams.add(stream=stream_to_message(stream), sequence=1_000_000)
    first.send(sync_pb2.Frame(truncate=demand))
    await until(lambda: first.closed, "the end of the session")
    await root.create_policy("zone", "later")
    await until(lambda: root.has_policy("zone", "later") and zone.has_policy("zone", "later"), "a new session")
