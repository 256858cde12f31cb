"""Tests which events a stream revocation invalidates, regardless of arrival order."""

import random
from functools import partial
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.log_rollback import has_unrecorded_restore
from controller.pki.signing import Ed25519Signer
from federation.errors import DomainOutOfScope, NotFound, SigningKeyNotActive, WrongState
from federation.events.aspects import POLICY, STREAM_REVOKED
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import truncate
from federation.writes.stream_revocation import require_downstream_domain
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import policy_pb2
from tests.support.examples import examples
from tests.support.fakes.memory_controller import MemoryController, child_controller
from tests.support.fakes.memory_store import MemoryStore, state_contents
from tests.unit.federation.revoked_tree import (
    ZONE,
    CompromisedTree,
    batches_of,
    receive_batch,
    records,
    stream_of,
    winning_version,
)

# What a revocation voids.


def test_revocation_invalidates_later_events_and_restores_earlier_values(tree: CompromisedTree) -> None:
    tree.zone.write_policy(ZONE, "honest")
    tree.region.receive_from(tree.zone)
    at = tree.region.state.streams[stream_of(tree.zone)]
    position = (at.received, at.chain_hash)
    tree.zone.write_policy(ZONE, "evil")
    tree.region.receive_from(tree.zone)
    assert winning_version(tree.region.state) == "evil"

    tree.region.revoke_controller(tree.zone.name, {stream_of(tree.zone): position})

    assert winning_version(tree.region.state) == "honest"
    stream_state = tree.region.state.streams[stream_of(tree.zone)]
    assert (stream_state.applied, stream_state.received, stream_state.quarantine_reason) == (1, 2, "STREAM_REVOKED")


def test_stream_omitted_from_the_revocation_is_entirely_invalid(tree: CompromisedTree) -> None:
    tree.region.revoke_controller(tree.zone.name, {})
    tree.zone.write_policy(ZONE, "evil")
    [batch] = batches_of(tree.zone)
    assert receive_batch(tree.region, batch) is ReceiveResult.QUARANTINED
    assert winning_version(tree.region.state) == ""


def test_every_recipient_undoes_revoked_events_including_the_revoked_controller(tree: CompromisedTree) -> None:
    tree.zone.write_policy(ZONE, "evil")
    tree.root.receive_from(tree.zone)
    tree.region.receive_from(tree.zone)
    tree.region.revoke_controller(tree.zone.name, {})

    tree.root.receive_from(tree.region)
    tree.zone.receive_from(tree.region)

    for controller in (tree.root, tree.region, tree.zone):
        assert winning_version(controller.state) == ""
        assert state_contents(controller.replayed()) == state_contents(controller.state)


def test_lowest_position_of_several_revocations_applies(tree: CompromisedTree) -> None:
    for number in range(4):
        tree.zone.write_policy(ZONE, f"v{number}")
    tree.root.receive_from(tree.zone)
    tree.region.receive_from(tree.zone)
    chain = chain_start(stream_of(tree.zone))
    chains = [chain := extend_chain(chain, batch.events) for batch in batches_of(tree.zone)]
    for last, by in ((3, tree.region), (1, tree.root), (2, tree.region)):
        by.revoke_controller(tree.zone.name, {stream_of(tree.zone): (last, chains[last - 1])})
    tree.root.receive_from(tree.region)
    tree.region.receive_from(tree.root)
    assert winning_version(tree.root.state) == winning_version(tree.region.state) == "v0"


def test_events_that_depend_on_an_invalidated_record_are_invalidated(tree: CompromisedTree) -> None:
    """The compromised zone declares a child domain, and the child controller's writes depend on that record."""
    evil = child_controller(tree.zone, "evil-control", "evil")
    evil.write_policy("evil", "evil", subject="policies/p2")
    tree.region.receive_from(tree.zone)
    tree.region.receive_from(evil)
    key = Key("evil", "policies/p2", POLICY)
    assert winning_version(tree.region.state, key) == "evil"

    tree.region.revoke_controller(tree.zone.name, {})

    assert winning_version(tree.region.state, key) == ""
    assert "evil" not in tree.region.state.authority.records
    stream_state = tree.region.state.streams[stream_of(evil)]
    assert (stream_state.applied, stream_state.waiting_reason) == (0, "KEY_UNKNOWN")


def test_revocation_is_invalid_if_the_event_containing_it_is_revoked(tree: CompromisedTree) -> None:
    tree.zone.write_policy(ZONE, "v1")
    tree.root.receive_from(tree.zone)
    tree.region.receive_from(tree.zone)
    before = tree.root.state.streams[StreamId(ZONE, tree.region.identity.origin, Lane.CONTROL)]
    position = (before.received, before.chain_hash)
    tree.region.revoke_controller(tree.zone.name, {})
    tree.root.receive_from(tree.region)
    assert winning_version(tree.root.state) == ""
    others = {
        stream: (stream_state.received, stream_state.chain_hash)
        for stream, stream_state in tree.root.state.streams.items()
        if stream.origin.controller == tree.region.name and stream.domain == "region-a"
    }
    zone_control = StreamId(ZONE, tree.region.identity.origin, Lane.CONTROL)

    tree.root.revoke_controller(tree.region.name, {**others, zone_control: position})

    assert winning_version(tree.root.state) == "v1"
    assert state_contents(tree.root.replayed()) == state_contents(tree.root.state)


def test_branch_unknown_to_the_upstream_controller_has_no_effect(tree: CompromisedTree) -> None:
    """The compromised controller sends different histories to its parent and to another peer."""
    stream = stream_of(tree.zone)
    observer = tree.observer()
    observer.receive_from(tree.root)
    observer.receive_from(tree.region)
    local_events = [
        event_pb2.Event(
            hlc=number, subject="policies/p9", policy=policy_pb2.PolicySpec(version="evil")
        ).SerializeToString()
        for number in (1, 2)
    ]
    chain = chain_start(stream)
    for number, event in enumerate(local_events, 1):
        chain = extend_chain(chain, [event])
        batch = event_pb2.EventBatch(
            stream=stream_to_message(stream),
            first_sequence=number,
            events=[event],
            signature=sign_chain(tree.zone.signer, stream, number, chain),
        )
        assert receive_batch(observer, batch) is ReceiveResult.ACCEPTED
    tree.zone.write_policy(ZONE, "v1")
    tree.zone.write_policy(ZONE, "v2")
    tree.region.receive_from(tree.zone)
    tree.region.revoke_controller(tree.zone.name)

    for batch in (batch for commit in tree.region.commits for batch in commit.batches):
        observer.submit(partial(Proposal.receive, peer=tree.region.name, batch=batch))

    assert winning_version(observer.state, Key(ZONE, "policies/p9", POLICY)) == ""
    assert observer.state.streams[stream].quarantine_reason == "CHAIN_CONFLICT"
    assert state_contents(observer.replayed()) == state_contents(observer.state)


def test_a_fork_of_a_revoked_stream_is_quarantined(tree: CompromisedTree) -> None:
    """A gap would close the link again after every reconnect, if neither side holds the valid version."""
    stream = stream_of(tree.zone)
    tree.zone.write_policy(ZONE, "v1")
    tree.region.receive_from(tree.zone)
    [held] = batches_of(tree.zone)
    fork = event_pb2.EventBatch(
        stream=held.stream,
        first_sequence=2,
        events=held.events,
        signature=sign_chain(tree.zone.signer, stream, 2, extend_chain(bytes(32), held.events)),
    )
    assert receive_batch(tree.region, fork, tree.root.name) is ReceiveResult.GAP

    tree.region.revoke_controller(tree.zone.name)

    assert receive_batch(tree.region, fork, tree.root.name) is ReceiveResult.QUARANTINED
    assert receive_batch(tree.region, fork, tree.zone.name) is ReceiveResult.QUARANTINED
    assert winning_version(tree.region.state) == "v1"


# Who may revoke.


def test_only_streams_of_downstream_controllers_can_be_revoked(tree: CompromisedTree) -> None:
    sibling = child_controller(tree.region, "edge-a2-control", "edge-a2")
    tree.root.receive_from(tree.region)
    with pytest.raises(DomainOutOfScope):
        require_downstream_domain(sibling.state, "edge-a2", tree.root.name)
    with pytest.raises(WrongState):
        require_downstream_domain(tree.region.state, "region-a", tree.region.name)
    with pytest.raises(NotFound):
        require_downstream_domain(tree.region.state, "region-a", "nobody")


@pytest.mark.parametrize(
    ("by", "whose", "domain", "reason"),
    [
        ("zone", "edge-a1-control", ZONE, "SELF_GRANT"),
        ("zone", "region-a-control", ZONE, "SELF_GRANT"),
        ("region", "global-control", ZONE, "NOT_ABOVE_ORIGIN"),
        ("region", "region-a-control", ZONE, "NOT_ABOVE_ORIGIN"),
        ("region", "region-a-control", "region-a", "SELF_GRANT"),
    ],
)
def test_revocation_from_downstream_is_rejected(
    tree: CompromisedTree, by: str, whose: str, domain: str, reason: str
) -> None:
    writer: MemoryController = getattr(tree, by)
    revocation = records_pb2.StreamRevocation(controller=whose, domain=domain, incarnation="1", reason="x")
    writer.submit(lambda p: p.write(domain, f"controllers/{whose}", STREAM_REVOKED, revocation, principal="x"))
    tree.root.receive_from(writer)
    stream_state = tree.root.state.streams[StreamId(domain, writer.identity.origin, Lane.CONTROL)]
    assert stream_state.quarantine_reason == reason
    assert tree.root.state.validity.restrictions.revoked_incarnation(whose) == ""


# The next incarnation.


def test_revoked_controller_continues_with_a_new_incarnation_and_granted_key(tree: CompromisedTree) -> None:
    tree.zone.write_policy(ZONE, "evil")
    tree.region.receive_from(tree.zone)
    tree.region.revoke_controller(tree.zone.name, {})
    tree.zone.receive_from(tree.region)
    with pytest.raises(SigningKeyNotActive, match="revoked"):
        tree.zone.write_policy(ZONE, "again")
    stolen, tree.zone.signer = tree.zone.signer, Ed25519Signer.generate()
    tree.zone.start_next_incarnation()
    with pytest.raises(SigningKeyNotActive):
        tree.zone.write_policy(ZONE, "not yet")

    tree.region.grant_key(tree.zone.name, tree.zone.signer.public_key)
    tree.zone.receive_from(tree.region)
    tree.zone.start_next_incarnation()
    tree.zone.write_policy(ZONE, "healed")
    tree.region.receive_from(tree.zone)
    tree.root.receive_from(tree.region)
    tree.root.receive_from(tree.zone)

    assert winning_version(tree.region.state) == winning_version(tree.root.state) == "healed"
    stream = StreamId(
        ZONE, tree.zone.identity.origin._replace(incarnation=f"{tree.zone.identity.incarnation}-2"), Lane.STATE
    )
    standing = tree.region.state.keys.check_entitlement(stream, ZONE, 1, stolen.key_id, tree.region.state.authority)
    assert standing == "KEY_NOT_VALID"


def write_in_ungranted_generation(thief: MemoryController) -> None:
    """Writes a policy without the check that stops an honest controller."""
    with patch("federation.writes.signing_blocked.is_in_lost_generation", return_value=False):
        thief.write_policy(ZONE, "evil")


def test_stolen_key_cannot_sign_a_later_incarnation_even_if_it_arrives_first(tree: CompromisedTree) -> None:
    """The thief writes under a new incarnation before the revocation arrives."""
    thief = MemoryController(tree.zone.name, ZONE, tree.root.root_signer, incarnation="2-7")
    thief.signer = tree.zone.signer
    thief.receive_from(tree.region)
    write_in_ungranted_generation(thief)
    # A controller stores such a batch only if it does not know the key yet.
    observer = tree.observer()
    observer.receive(thief.name, thief.commits[-1].batches[0])
    observer.receive_from(tree.region)

    tree.region.revoke_controller(tree.zone.name)
    observer.receive_from(tree.region)

    assert winning_version(observer.state) == ""
    assert observer.state.streams[stream_of(thief)].waiting_reason == "KEY_NOT_VALID"


def test_a_revocation_covers_incarnations_that_the_parent_has_not_seen(tree: CompromisedTree) -> None:
    tree.zone.continue_after_incarnation("1")
    tree.zone.write_policy(ZONE, "restored")
    tree.zone.signer = Ed25519Signer.generate()
    tree.region.revoke_controller(tree.zone.name)
    tree.region.grant_key(tree.zone.name, tree.zone.signer.public_key)
    tree.zone.receive_from(tree.region)
    assert winning_version(tree.zone.state) == ""

    tree.zone.start_next_incarnation()
    tree.zone.write_policy(ZONE, "healed")
    tree.region.receive(tree.zone.name, tree.zone.commits[-1].batches[0])
    assert winning_version(tree.region.state) == "healed"


@pytest.mark.parametrize("is_restored", [False, True])
def test_restore_is_recorded_again_if_a_revocation_invalidates_it(tree: CompromisedTree, is_restored: bool) -> None:
    if is_restored:
        tree.zone.continue_after_incarnation("1")
    tree.zone.change_key(tree.region)
    tree.region.revoke_controller(tree.zone.name)
    tree.zone.receive_from(tree.region)
    tree.zone.start_next_incarnation()
    assert has_unrecorded_restore(tree.zone.state, tree.zone.identity) == is_restored


def test_a_revocation_survives_a_repair_that_replaces_the_declaration_of_its_domain(tree: CompromisedTree) -> None:
    region, stream = tree.region, StreamId(ZONE, tree.region.identity.origin, Lane.CONTROL)
    region.continue_after_incarnation("1")
    revocation = region.revoke_controller(tree.zone.name)
    region.submit(lambda p: truncate(p, {stream: event_pb2.BatchSignature()}, tree.root.name))
    assert region.replayed().validity.restrictions.revoked_incarnation(tree.zone.name) == revocation.incarnation


# Any order.


def history(rng: random.Random) -> CompromisedTree:
    """Builds a tree in which keys change, and a zone is compromised, is revoked and continues."""
    tree = CompromisedTree()
    root, region, zone = tree.root, tree.region, tree.zone
    branch = child_controller(zone, "branch-control", "branch")

    def write(by: MemoryController, domain: str) -> None:
        by.write_policy(domain, f"v{rng.random()}", subject=f"policies/p{rng.randrange(2)}")

    def sync() -> None:
        for above, below in ((root, region), (region, zone), (zone, branch)):
            above.receive_from(below)
            below.receive_from(above)

    for _ in range(rng.randrange(2, 12)):
        action = rng.randrange(7)
        if action == 0:
            owner, parent = rng.choice([(root, None), (region, root), (zone, region), (branch, zone)])
            owner.change_key(parent)
        elif action == 1:
            sync()
        elif action == 2:
            write(region, ZONE)
        elif action == 3:
            write(branch, "branch")
        else:
            write(zone, ZONE)
    region.receive_from(zone)
    stream_state = region.state.streams
    positions = {
        stream: (stream_state[stream].received, stream_state[stream].chain_hash)
        for stream in stream_state
        if stream.origin.controller == zone.name and rng.random() < 0.8
    }
    for _ in range(rng.randrange(3)):
        write(zone, ZONE)
        write(branch, "branch")
    region.revoke_controller(zone.name, positions)
    zone.receive_from(region)
    zone.signer = Ed25519Signer.generate()
    region.grant_key(zone.name, zone.signer.public_key)
    zone.receive_from(region)
    zone.start_next_incarnation()
    write(zone, ZONE)
    if rng.random() < 0.4:
        root.receive_from(region)
        streams = {
            stream: (held.received, held.chain_hash)
            for stream, held in root.state.streams.items()
            if stream.origin.controller == region.name and rng.random() < 0.7
        }
        write(region, ZONE)
        root.revoke_controller(region.name, streams)
    tree.branch = branch
    return tree


@examples(percent=60)
@given(st.integers(0, 2**32), st.integers(0, 2**32))
def test_outcome_is_independent_of_arrival_order(seed: int, order: int) -> None:
    tree = history(random.Random(seed))
    branch = tree.branch
    writers = [tree.root, tree.region, tree.zone, branch]
    outcomes = []
    for rng in (random.Random(order), random.Random(order + 1)):
        streams: dict[StreamId, list[event_pb2.EventBatch]] = {}
        for batch in batches_of(*writers):
            streams.setdefault(stream_from_message(batch.stream), []).append(batch)
        observer = tree.observer()
        while streams:
            stream = rng.choice(sorted(streams))
            receive_batch(observer, streams[stream].pop(0))
            if not streams[stream]:
                del streams[stream]
        # Rejected events are resent in the next session.
        for _ in writers:
            for batch in batches_of(*writers):
                receive_batch(observer, batch)
        assert records(observer.replayed()) == records(observer.state)
        outcomes.append(records(observer.state))
    assert outcomes[0] == outcomes[1]


@examples(percent=30)
@given(st.integers(0, 2**32))
def test_checkpoint_and_tail_give_the_same_bounds_and_outcome(seed: int) -> None:
    rng = random.Random(seed)
    tree = history(rng)
    branch = tree.branch
    observer = tree.observer()
    batches = batches_of(tree.root, tree.region, tree.zone, branch)
    for batch in sorted(batches, key=lambda batch: (batch.first_sequence, rng.random())):
        receive_batch(observer, batch)
    whole = observer.replayed()
    fresh = whole.controller, whole.keys.verifier, whole.keys.roots.root_key
    state, store = FederationState(*fresh, whole.validity.preloaded), MemoryStore()
    store.follow(state)
    for commit in observer.commits:
        store.record_commit(state.apply(commit.offset, commit))
        if rng.random() < 0.2:
            store.store(lambda: rng.random() < 0.5)
            state = store.restored(FederationState(*fresh))
            for later in observer.commits[state.next_offset : commit.offset + 1]:
                store.record_commit(state.apply(later.offset, later))
    assert state_contents(state) == state_contents(whole)
    assert state.validity.is_final
