"""Tests planned key changes: which events each key may sign, and how peers verify them."""

from functools import partial
from unittest.mock import patch

import pytest

from controller.pki.signing import Ed25519Signer
from federation.errors import SigningKeyNotActive, WrongState
from federation.events import aspects
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, KEY_RETIREMENT
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.rules.keys import KEY_SUPERSEDED
from federation.state.late_returns import RETURN_PERIOD_MS, may_child_return
from federation.sync.fork_search import PeerPosition, compare
from federation.writes.key_change import needs_new_incarnation
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2
from souverix.v1 import node_pb2, policy_pb2, stream_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import (
    ROOT,
    MemoryController,
    child_controller,
    continue_fork_search,
    root_controller,
)
from tests.support.fakes.memory_store import state_contents

POLICY = Key("region-a", "policies/p1", aspects.POLICY)


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-a-control", "region-a")


def version(controller: MemoryController, key: Key = POLICY) -> str:
    winner = controller.state.winner(key)
    return winner.body().version if winner is not None else ""


def own_batches(controller: MemoryController, lane: Lane = Lane.CONTROL) -> list[event_pb2.EventBatch]:
    return [
        batch
        for commit in controller.commits
        for batch in commit.batches
        if batch.stream.controller == controller.name and batch.stream.lane == int(lane)
    ]


def forge_batch(
    controller: MemoryController, signer: Ed25519Signer, version: str, first: int | None = None
) -> event_pb2.EventBatch:
    """A batch that follows a controller's control stream of its domain, signed by a key of the forger's choice."""
    stream = StreamId(controller.identity.domain, controller.identity.origin, Lane.CONTROL)
    at = controller.state.received(stream) if first is None else first - 1
    follows = controller.state.chain_hash(stream) if first is None else chain_start(stream)
    event = event_pb2.Event(
        hlc=1 << 60, subject="policies/p1", principal="user:forger", policy=policy_pb2.PolicySpec(version=version)
    ).SerializeToString()
    return event_pb2.EventBatch(
        stream=own_batches(controller)[0].stream,
        first_sequence=at + 1,
        events=[event],
        signature=sign_chain(signer, stream, at + 1, extend_chain(follows, [event])),
    )


def result(at: MemoryController, batch: event_pb2.EventBatch) -> ReceiveResult:
    def receive(proposal: Proposal) -> ReceiveResult:
        return proposal.receive("a peer", batch)

    return at.submit(receive)


def test_events_signed_with_the_new_key_are_accepted(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    old = region.signer.key_id
    region.change_key(root)
    region.write_policy("region-a", "v2")

    root.receive_from(region)

    assert version(root) == "v2"
    assert {batch.signature.key_id for batch in own_batches(region)} == {old, region.signer.key_id}
    assert not any(stream_state.waiting for stream_state in root.state.streams.values())
    assert state_contents(root.replayed()) == state_contents(root.state)


def test_peer_that_missed_many_changes_verifies_them_all(root: MemoryController, region: MemoryController) -> None:
    for number in range(20):
        region.write_policy("region-a", f"v{number}")
        region.change_key(root)
    region.write_policy("region-a", "last")

    root.receive_from(region)

    assert version(root) == "last"


def test_root_controller_key_is_granted_by_the_root_key(root: MemoryController, region: MemoryController) -> None:
    root.change_key()
    root.write_policy(ROOT, "v1")
    region.receive_from(root)
    assert version(region, Key(ROOT, "policies/p1", aspects.POLICY)) == "v1"


def test_events_with_an_unknown_key_wait_for_its_grant(root: MemoryController, region: MemoryController) -> None:
    zone = child_controller(region, "zone-control", "zone")
    region.change_key(root)
    body = node_pb2.ActualState(components=running_app("v1"))
    region.submit(lambda p: p.write("region-a", "nodes/n1", ACTUAL_STATE, body, principal="x"))
    [state_batch] = own_batches(region, Lane.STATE)
    stream = stream_from_message(state_batch.stream)

    zone.receive(region.name, state_batch)
    stream_state = zone.state.streams[stream]
    assert (stream_state.applied, stream_state.waiting_reason) == (0, "KEY_UNKNOWN")

    zone.receive_from(region)
    assert (stream_state.applied, len(stream_state.waiting)) == (1, 0)


def test_old_key_cannot_sign_beyond_its_range(root: MemoryController, region: MemoryController) -> None:
    old = region.signer
    region.write_policy("region-a", "v1")
    region.change_key(root)
    root.receive_from(region)

    assert result(root, forge_batch(region, old, "forged")) is ReceiveResult.QUARANTINED

    assert version(root) == "v1"
    [rejection] = root.state.evidence.values()
    assert [batch.reason for batch in rejection.values()] == [KEY_SUPERSEDED]
    region.write_policy("region-a", "v2")
    root.receive_from(region)
    assert version(root) == "v2"


def test_events_beyond_a_keys_range_are_undone_once_the_range_is_known(
    root: MemoryController, region: MemoryController
) -> None:
    old = region.signer
    region.write_policy("region-a", "v1")
    root.receive_from(region)
    stream = StreamId("region-a", region.identity.origin, Lane.STATE)
    event = event_pb2.Event(
        hlc=1, subject="nodes/n1", desired_state=node_pb2.DesiredState(components=app("evil"))
    ).SerializeToString()
    forgery = event_pb2.EventBatch(
        stream=stream_pb2.StreamId(
            domain="region-a", controller=region.name, incarnation="1", lane=stream_pb2.LANE_STATE
        ),
        first_sequence=1,
        events=[event],
        signature=sign_chain(old, stream, 1, extend_chain(chain_start(stream), [event])),
    )
    root.receive("a peer", forgery)
    key = Key("region-a", "nodes/n1", DESIRED_STATE)
    assert root.state.winner(key) is not None

    region.change_key(root)
    root.receive_from(region)

    assert root.state.winner(key) is None
    assert root.state.streams[stream].quarantine_reason == KEY_SUPERSEDED


@pytest.mark.parametrize("victim", ["next-key", "parent"])
def test_a_key_retires_only_the_keys_that_it_replaces(
    root: MemoryController, region: MemoryController, victim: str
) -> None:
    next_key = Ed25519Signer.generate()
    root.grant_next_key(region, next_key)
    controller, key = (root.name, root.signer) if victim == "parent" else (region.name, next_key)
    record = records_pb2.KeyRetirement(controller=controller, domain="region-a", key_id=key.key_id)
    region.submit(lambda p: p.write("region-a", "controllers/x", KEY_RETIREMENT, record, principal="x"))

    root.receive_from(region)

    assert not root.state.keys.is_retired(controller, "region-a", key.key_id)


def test_a_revocation_covers_an_unused_grant(root: MemoryController, region: MemoryController) -> None:
    region.signer = Ed25519Signer.generate()
    root.grant_next_key(region, region.signer)
    region.receive_from(root)
    root.revoke_controller(region.name)
    with pytest.raises(WrongState, match="must be replaced"):
        root.grant_next_key(region, Ed25519Signer.generate())
    root.grant_key(region.name, Ed25519Signer.generate().public_key)

    for incarnation in ("1", "1-1", *root.state.keys.list_generations(region.name)):
        region.start_incarnation(incarnation)
        with patch("federation.writes.signing_blocked.is_in_lost_generation", return_value=False):
            region.write_policy("region-a", "stolen")
        assert result(root, own_batches(region)[-1]) is ReceiveResult.QUARANTINED


def test_a_change_also_retires_an_unused_grant(root: MemoryController, region: MemoryController) -> None:
    root.grant_next_key(region, unused := Ed25519Signer.generate())
    region.change_key(root)
    root.receive_from(region)
    assert result(root, forge_batch(region, unused, "forged")) is ReceiveResult.QUARANTINED


def test_the_old_key_cannot_extend_a_stream_from_before_a_restore(
    root: MemoryController, region: MemoryController
) -> None:
    region.write_policy("region-a", "v1")
    batch = forge_batch(region, region.signer, "forged")
    region.continue_after_incarnation("1")
    region.change_key(root)
    root.receive_from(region)
    assert result(root, batch) is ReceiveResult.QUARANTINED
    assert version(root) == "v1"


def test_a_second_retirement_cannot_void_earlier_events(root: MemoryController, region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    record = records_pb2.KeyRetirement(controller=region.name, domain="region-a", key_id=region.signer.key_id)
    region.change_key(root)
    region.submit(lambda p: p.write("region-a", "controllers/x", KEY_RETIREMENT, record, principal="x"))
    root.receive_from(region)
    assert version(root) == "v1"


def test_controller_with_a_superseded_key_cannot_write(root: MemoryController, region: MemoryController) -> None:
    old = region.signer
    region.change_key(root)
    region.signer = old
    with pytest.raises(SigningKeyNotActive, match="was changed"):
        region.write_policy("region-a", "v1")


def test_controller_with_an_ungranted_key_cannot_write(region: MemoryController) -> None:
    region.signer = Ed25519Signer.generate()
    with pytest.raises(SigningKeyNotActive, match="change-key"):
        region.write_policy("region-a", "v1")


def test_only_the_newest_key_signs_the_next_incarnation_after_a_log_rollback(
    root: MemoryController, region: MemoryController
) -> None:
    old = region.signer
    region.change_key(root)
    root.receive_from(region)
    keys, table = root.state.keys, root.state.authority
    stream = StreamId("region-a", region.identity.origin._replace(incarnation="2"), Lane.STATE)
    result = partial(keys.check_entitlement, stream, "region-a", 1, table=table)
    assert result(key_id=region.signer.key_id) == ""
    assert result(key_id=old.key_id) == KEY_SUPERSEDED


def test_a_child_cannot_replace_its_parents_stream_with_a_replaced_key(
    root: MemoryController, region: MemoryController
) -> None:
    batch = forge_batch(root, root.signer, "forged")
    root.change_key()
    stream, common = stream_from_message(batch.stream), batch.first_sequence - 1
    claimed = PeerPosition(stream, batch.signature.sequence, batch.signature.chain_hash)

    search = compare(root.state, "1", region.name, [claimed], peer_is_parent=False)
    continue_fork_search(search, root.read)
    continue_fork_search(search, root.read, sync_pb2.ForkFound(signatures=[batch.signature]))
    fork = sync_pb2.StreamPosition(sequence=common)
    result = continue_fork_search(search, root.read, sync_pb2.ForkFound(streams=[fork]))

    assert (result.lost_incarnation, result.local_truncations, result.peer_truncations) == ("", {}, {stream: common})


def test_only_the_parent_can_return_missed_events_long_after_a_restore(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    backup = len(region.commits)
    region.write_policy("region-a", "lost")
    lost = own_batches(region)[-1]
    root.receive_from(region)
    region.set_back(backup)
    region.continue_after_incarnation("1")
    region.now_ms += RETURN_PERIOD_MS
    region.change_key(root)

    assert region.submit(lambda p: p.receive(zone.name, lost)) is ReceiveResult.QUARANTINED
    region.receive(root.name, lost)
    region.retire_keys()
    root.receive_from(region)

    assert version(root) == version(region) == "lost"


def test_an_operator_can_accept_a_retirement_whose_grant_is_lost(
    root: MemoryController, region: MemoryController
) -> None:
    backup = len(root.commits)
    region.change_key(root)
    region.write_policy("region-a", "v1")
    root.set_back(backup)
    root.receive_from(region)
    assert version(root) == ""

    last = own_batches(region)[-1]
    decision = records_pb2.UnappliedBatchDecision(
        controller=region.name,
        domain="region-a",
        incarnation="1",
        lane=last.stream.lane,
        first_sequence=1,
        last_sequence=last.signature.sequence,
        chain_hash=last.signature.chain_hash,
        decision="BATCH_DECISION_ACCEPT",
    )
    root.submit(lambda p: p.write("region-a", "batches/1", aspects.BATCH_DECISION, decision, principal="x"))

    assert version(root) == "v1"


def test_a_retirement_that_peers_cannot_reach_is_repeated_in_a_new_incarnation(
    root: MemoryController, region: MemoryController
) -> None:
    backup, old_key = len(region.commits), region.signer
    region.change_key(root)
    root.receive_from(region)
    [first_retirement] = own_batches(region)
    region.set_back(backup)
    region.signer = old_key
    region.continue_after_incarnation("1")
    region.write_policy("region-a", "restored")
    restored = own_batches(region)[-1]
    region.change_key(root)
    assert not needs_new_incarnation(region.state, region.identity)
    assert result(root, restored) is ReceiveResult.QUARANTINED

    region.receive(root.name, first_retirement)
    assert needs_new_incarnation(region.state, region.identity)
    region.continue_after_incarnation(region.identity.incarnation)
    region.retire_keys()
    for batch in own_batches(region):
        if batch.stream.incarnation == region.identity.incarnation:
            root.receive(region.name, batch)

    assert result(root, restored) is ReceiveResult.ACCEPTED


@pytest.mark.parametrize("domain", ["region-a", "undeclared"])
def test_a_restore_does_not_revive_a_key_that_was_retired_long_ago(
    root: MemoryController, region: MemoryController, domain: str
) -> None:
    region.write_policy("region-a", "v1")
    batch = forge_batch(region, region.signer, "forged", first=1)
    batch.stream.domain, batch.stream.incarnation = domain, "1-1"
    stream = stream_from_message(batch.stream)
    batch.signature.CopyFrom(sign_chain(region.signer, stream, 1, extend_chain(chain_start(stream), batch.events)))
    region.start_incarnation("1-2")
    region.change_key(root)
    region.now_ms += RETURN_PERIOD_MS
    region.continue_after_incarnation("1-2")

    assert result(region, batch) is ReceiveResult.QUARANTINED


def test_a_retirement_is_repeated_if_it_keeps_out_an_earlier_one(
    root: MemoryController, region: MemoryController
) -> None:
    backup = len(region.commits)
    region.write_policy("region-a", "lost")
    region.change_key(root)
    lost = own_batches(region)
    region.set_back(backup)
    region.continue_after_incarnation("1")
    region.receive_from(root)
    region.retire_keys()
    root.receive_from(region)
    assert result(root, lost[0]) is ReceiveResult.QUARANTINED

    for batch in lost:
        region.receive("zone-control", batch)
    region.retire_keys()
    root.receive(region.name, own_batches(region)[-1])

    assert result(root, lost[0]) is ReceiveResult.ACCEPTED


def test_replay_ends_if_a_revocation_contradicts_the_stream_of_a_retirement(
    root: MemoryController, region: MemoryController
) -> None:
    region.change_key(root)
    region.write_policy("region-a", "v1")
    root.receive_from(region)
    last = own_batches(region)[-1]

    root.revoke_controller(region.name, {stream_from_message(last.stream): (last.signature.sequence, bytes(32))})

    assert root.replayed().winner(POLICY) is None


def test_a_child_cannot_return_audit_entries_under_a_retired_key(
    root: MemoryController, region: MemoryController
) -> None:
    origin, key_id = region.identity.origin, region.signer.key_id
    region.continue_after_incarnation("1")
    region.change_key(root)

    for lane in (Lane.CONTROL, Lane.AUDIT):
        stream, incarnation = StreamId("region-a", origin, lane), region.identity.incarnation
        is_accepted = may_child_return(region.state, incarnation, stream, key_id, region.now_ms)
        assert is_accepted == (lane is Lane.CONTROL)
