"""A controller makes its peer drop a forgery that the peer has stored, because it could not verify the signing key."""

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import PeerError
from federation.events.chain import extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.sync.fork_search import plan_child_truncations
from federation.writes.receive import ReceiveResult
from federation.writes.repair import truncate
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, continue_fork_search
from tests.unit.federation.session_wire import connect_and_sync, exchange_frames

_Ends = dict[StreamId, event_pb2.BatchSignature]


def stream_of(controller: MemoryController) -> StreamId:
    return StreamId(controller.identity.domain, controller.identity.origin, Lane.CONTROL)


def forge_next_event(root: MemoryController, region: MemoryController) -> int:
    """Gives the root a forgery that names the region's current key. Returns the last genuine event's sequence."""
    stream, events = stream_of(region), [event_pb2.Event(subject="policies/p1", policy={}).SerializeToString()]
    sequence = root.state.received(stream)
    chain_hash = extend_chain(root.state.chain_hash(stream), events)
    signature = sign_chain(Ed25519Signer.generate(), stream, sequence + 1, chain_hash)
    signature.key_id = region.signer.key_id
    batch = event_pb2.EventBatch(
        stream=stream_to_message(stream), first_sequence=sequence + 1, events=events, signature=signature
    )
    root.receive(region.name, batch)
    return sequence


def plan(root: MemoryController, child: str, stream: StreamId, sequence: int) -> _Ends:
    request = sync_pb2.Truncate(streams=[{"stream": stream_to_message(stream), "sequence": sequence}])
    ends: _Ends = continue_fork_search(plan_child_truncations(root.state, child, request), root.read)
    return ends


@pytest.fixture
def common_sequence(root: MemoryController, region: MemoryController) -> int:
    """Restores the root from before the region's key change, and gives it a forgery. Returns the last common event."""
    region.write_policy("region-a", "v1")
    connect_and_sync(region, root)
    backup_end = len(root.commits)
    region.change_key(root)
    root.set_back(backup_end)
    root.continue_after_incarnation("1")
    return forge_next_event(root, region)


def test_the_parent_drops_the_forgery_and_gets_the_genuine_events(
    root: MemoryController, region: MemoryController, common_sequence: int
) -> None:
    stream = stream_of(region)
    region.continue_after_incarnation("1")  # Any fork of its own stream first makes a controller stop extending it.
    child_end, _ = connect_and_sync(region, root)
    assert child_end.comparison is not None
    assert child_end.comparison.peer_truncations == {stream: common_sequence}
    assert not child_end.comparison.local_truncations

    ends = plan(root, region.name, stream, common_sequence)
    root.submit(lambda proposal: truncate(proposal, ends, region.name))
    connect_and_sync(region, root)

    assert root.state.chain_hash(stream) == region.state.chain_hash(stream)
    assert not root.state.blocked
    with pytest.raises(PeerError, match="reports forged events again"):
        plan(root, region.name, stream, common_sequence)


def test_a_child_can_truncate_only_unverified_events_of_its_subtree(
    root: MemoryController, region: MemoryController, common_sequence: int
) -> None:
    root_stream = next(stream for stream in root.state.streams if stream.origin.controller == root.name)
    for child, stream, sequence in (
        (region.name, stream_of(region), common_sequence - 1),
        (region.name, stream_of(region), common_sequence + 1),
        (region.name, root_stream, 0),
        ("sibling-control", stream_of(region), common_sequence),
    ):
        with pytest.raises(PeerError, match="only unverified events of its subtree"):
            plan(root, child, stream, sequence)


def test_a_replacement_repairs_a_childs_forgery_of_its_stream_when_it_writes_there(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    root.receive_from(region)
    root.revoke_controller(region.name)
    region.signer = Ed25519Signer.generate()
    root.grant_key(region.name, region.signer.public_key)
    region.receive_from(root)
    region.start_next_incarnation()
    child_end, parent_end = connect_and_sync(zone, region)
    thief = MemoryController(region.name, "region-a", root.root_signer, region.identity.incarnation)
    thief.write_policy("region-a", "forged")
    zone.receive_from(thief)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert ReceiveResult.KEY_AWAITED in parent_end.results
    was_closed = parent_end.closed is not None

    region.write_policy("region-a", "genuine")
    parent_end.wake()

    assert (was_closed, parent_end.closed is not None) == (False, True)
    _, parent_end = connect_and_sync(zone, region)
    assert parent_end.comparison is not None
    assert parent_end.comparison.peer_truncations == {stream_of(region): 0}
