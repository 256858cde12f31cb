from collections.abc import Iterator

import pytest

from federation.errors import InvalidWrite
from federation.events.aspects import NODE_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.sync.bundles import BatchStatus, BundleChecker, BundleSelection, clamp_peer_positions, stream_positions
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def scope_of(controller: MemoryController, role: PeerRole, peer_domain: str) -> LinkScope:
    scope = LinkScope(controller.state, controller.identity.domain, controller.name, role)
    scope.peer_domain = peer_domain
    return scope


def down(root: MemoryController) -> LinkScope:
    return scope_of(root, PeerRole.CHILD, "region-a")


def up(region: MemoryController) -> LinkScope:
    return scope_of(region, PeerRole.PARENT, "global")


def select_for_bundle(
    controller: MemoryController, scope: LinkScope, held: dict[StreamId, int], step: int = 3
) -> Iterator[event_pb2.EventBatch]:
    """The batches of a bundle, the log being read a few commits at a time."""
    selection = BundleSelection(controller.state, scope.is_sent, held)
    while (reading := selection.next_read()) is not None:
        at = reading.first_offset
        commits = controller.commits[at : at + step]
        selection.add_commits(reading, commits)
        yield from selection.batches()


def own_batches(region: MemoryController) -> list[event_pb2.EventBatch]:
    """The batches of a bundle that the region itself wrote."""
    batches = select_for_bundle(region, up(region), {})
    return [batch for batch in batches if batch.stream.controller == region.name]


def take_in(controller: MemoryController, peer: str, batches: list[event_pb2.EventBatch]) -> list[ReceiveResult]:
    return [controller.submit(lambda p, batch=batch: p.receive(peer, batch)) for batch in batches]


def test_bundle_delivers_the_same_events_as_a_session(root: MemoryController, region: MemoryController) -> None:
    for number in range(7):
        root.write_policy("global", f"v{number}")
        region.write_policy("region-a", f"w{number}")
    batches = list(select_for_bundle(region, up(region), {}))
    assert set(take_in(root, region.name, batches)) <= {ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE}
    for stream, stream_state in region.state.streams.items():
        if up(region).is_sent(stream) and stream.origin.controller != root.name:
            assert root.state.received(stream) == stream_state.received
            assert root.state.chain_hash(stream) == stream_state.chain_hash


def test_next_bundle_omits_acknowledged_events(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "first")
    take_in(root, region.name, list(select_for_bundle(region, up(region), {})))
    positions = stream_positions(root.state, down(root).is_accepted)
    region.write_policy("region-a", "second")
    batches = list(select_for_bundle(region, up(region), clamp_peer_positions(positions, region.state)))
    assert sum(len(batch.events) for batch in batches) == 1


def write_node(region: MemoryController, name: str) -> None:
    spec = node_pb2.NodeSpec(display_name=name)
    region.submit(lambda p: p.write("region-a", "nodes/n1", NODE_SPEC, spec, principal="user:a"))


def test_log_is_read_once_in_order(region: MemoryController) -> None:
    for number in range(20):
        region.write_policy("region-a", f"v{number}")
        write_node(region, f"x{number}")
    selection = BundleSelection(region.state, up(region).is_sent, {})
    read: list[int] = []
    lanes: list[int] = []
    while (reading := selection.next_read()) is not None:
        assert not reading.control_only
        commits = region.commits[reading.first_offset : reading.first_offset + 2]
        read += [commit.offset for commit in commits]
        selection.add_commits(reading, commits)
        lanes += [batch.stream.lane for batch in selection.batches()]
    assert read == list(range(read[0], region.state.next_offset))
    # Records that concern only other controllers are not exported.
    assert lanes.index(int(Lane.STATE)) < len(lanes) - lanes[::-1].index(int(Lane.CONTROL))


def test_audit_events_are_not_sent_downstream(root: MemoryController, region: MemoryController) -> None:
    batches = list(select_for_bundle(root, down(root), {}))
    assert batches
    assert Lane.AUDIT not in {Lane(batch.stream.lane) for batch in batches}


def test_writes_during_an_export_go_into_the_next_bundle(root: MemoryController, region: MemoryController) -> None:
    selection = BundleSelection(region.state, up(region).is_sent, {})
    expected = sum(
        stream_state.received for stream, stream_state in region.state.streams.items() if up(region).is_sent(stream)
    )
    count = 0
    while (reading := selection.next_read()) is not None:
        region.write_policy("region-a", "meanwhile")
        selection.add_commits(reading, region.commits[reading.first_offset :])
        count += sum(len(batch.events) for batch in selection.batches())
    assert count == expected


def test_checker_classifies_batches_without_applying_them(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "first")
    region.write_policy("region-a", "second")
    batches = list(select_for_bundle(region, up(region), {}, step=1))
    before = root.state.next_offset
    follower = BundleChecker(down(root))
    assert {follower.classify(batch) for batch in batches} <= {BatchStatus.NEW, BatchStatus.APPLIED}
    assert root.state.next_offset == before
    take_in(root, region.name, batches)
    again = BundleChecker(down(root))
    assert {again.classify(batch) for batch in batches} == {BatchStatus.APPLIED}


def test_gap_reports_the_missing_events(root: MemoryController, region: MemoryController) -> None:
    for version in ("first", "second", "third"):
        region.write_policy("region-a", version)
    *_, last = [r for r in select_for_bundle(region, up(region), {}, step=1) if Lane(r.stream.lane) is Lane.CONTROL]
    follower = BundleChecker(down(root))
    assert follower.classify(last) is BatchStatus.GAP
    [missing] = follower.missing.values()
    held = root.state.received(missing.stream)
    assert (missing.first_sequence, missing.last_sequence) == (held + 1, last.first_sequence - 1)


def test_different_events_with_the_same_sequence_numbers_indicate_a_rollback(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "first")
    batches = list(select_for_bundle(region, up(region), {}))
    take_in(root, region.name, batches)
    batch = event_pb2.EventBatch()
    batch.CopyFrom(batches[-1])
    batch.signature.chain_hash = bytes(32)
    assert BundleChecker(down(root)).classify(batch) is BatchStatus.ROLLBACK


def test_batch_that_does_not_extend_the_stored_chain_indicates_a_rollback(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "first")
    [batch] = own_batches(region)
    changed = event_pb2.EventBatch()
    changed.CopyFrom(batch)
    changed.events[-1] = changed.events[-1] + b"\x30\x01"
    assert BundleChecker(down(root)).classify(changed) is BatchStatus.ROLLBACK


def test_signature_that_does_not_match_its_known_key_is_forged(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "first")
    [batch] = own_batches(region)
    changed = event_pb2.EventBatch()
    changed.CopyFrom(batch)
    changed.signature.value = bytes(64)
    assert BundleChecker(down(root)).classify(changed) is BatchStatus.FORGED


def test_child_can_send_only_its_own_subtree(root: MemoryController, region: MemoryController) -> None:
    other = child_controller(root, "region-b-control", "region-b")
    other.write_policy("region-b", "theirs")
    [batch] = [
        r
        for r in select_for_bundle(other, scope_of(other, PeerRole.PARENT, "global"), {})
        if r.stream.domain == "region-b" and r.stream.controller == other.name
    ]
    assert BundleChecker(down(root)).classify(batch) is BatchStatus.DECLINED
    batch.stream.domain = "global"
    assert BundleChecker(down(root)).classify(batch) is BatchStatus.OUT_OF_SCOPE


def test_malformed_batch_is_blamed_on_the_sender(root: MemoryController) -> None:
    with pytest.raises(InvalidWrite):
        BundleChecker(down(root)).classify(event_pb2.EventBatch())


def test_peer_with_a_different_head_is_sent_the_entire_stream(region: MemoryController) -> None:
    [position] = [
        p
        for p in stream_positions(region.state, up(region).is_sent)
        if Lane(p.stream.lane) is Lane.CONTROL and p.stream.controller == region.name
    ] or stream_positions(region.state, up(region).is_sent)[:1]
    other = sync_pb2.StreamPosition()
    other.CopyFrom(position)
    other.chain_hash = bytes(32)
    assert clamp_peer_positions([other], region.state) == {}
    assert len(clamp_peer_positions([position], region.state)) == 1


def test_peer_position_is_clamped_to_the_local_position(region: MemoryController) -> None:
    position = stream_positions(region.state, up(region).is_sent)[0]
    position.sequence += 10
    [held] = clamp_peer_positions([position], region.state).values()
    assert held == position.sequence - 10


def check_bundle(controller: MemoryController, batches: list[event_pb2.EventBatch]) -> BundleChecker:
    follower = BundleChecker(down(controller))
    assert {follower.classify(batch) for batch in batches} <= {BatchStatus.NEW, BatchStatus.APPLIED}
    return follower


def test_second_pass_reuses_verification_results(
    root: MemoryController, region: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(5):
        region.write_policy("region-a", f"v{number}")
    batches = list(select_for_bundle(region, up(region), {}, step=1))
    again = check_bundle(root, batches).second_pass()

    def refuse(*_: object) -> bool:
        raise AssertionError("a chain or a signature was computed again")

    monkeypatch.setattr("federation.writes.batch_verification.matches_signature", refuse)
    monkeypatch.setattr(root.state.keys.verifier, "verify", refuse)
    new = [batch for batch in batches if batch.signature.sequence > held_of(root, batch)]
    assert len(new) >= 5
    for batch in new:
        found = again.verify_batch(batch)
        assert found is not None
        assert root.submit(lambda p: p.receive(region.name, batch, found)) is ReceiveResult.ACCEPTED  # noqa: B023
    assert {stream for stream in region.state.streams if up(region).is_sent(stream)} <= {
        stream
        for stream, stream_state in root.state.streams.items()
        if stream_state.chain_hash == region.state.chain_hash(stream)
    }


def held_of(controller: MemoryController, batch: event_pb2.EventBatch) -> int:
    return controller.state.received(stream_from_message(batch.stream))


def test_second_pass_does_not_preverify_batches_that_overlap_stored_events(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "first")
    take_in(root, region.name, list(select_for_bundle(region, up(region), {})))
    region.write_policy("region-a", "second")
    batches = own_batches(region)
    again = check_bundle(root, batches).second_pass()
    overlapping = [batch for batch in batches if batch.first_sequence <= held_of(root, batch)]
    assert overlapping
    assert [again.verify_batch(batch) for batch in overlapping] == [None] * len(overlapping)


def test_signature_whose_key_arrives_between_passes_is_verified_on_receipt(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "first")
    [forged] = own_batches(region)
    forged.signature.value = bytes(64)
    observer = MemoryController("observer", "region-a", root.root_signer)
    follower = BundleChecker(LinkScope(observer.state, "region-a", "observer", PeerRole.PARENT))
    assert follower.classify(forged) is BatchStatus.NEW
    observer.receive_from(root)
    found = follower.second_pass().verify_batch(forged)
    assert found is not None
    assert not found.is_signature_valid
    result = observer.submit(lambda p: p.receive(root.name, forged, found))
    assert result is ReceiveResult.QUARANTINED
