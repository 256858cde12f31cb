"""A stolen key cannot claim counters or events that do not exist yet."""

from copy import deepcopy
from itertools import permutations
from unittest import mock

import pytest

from controller.fleet import recovery
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import EXISTENCE, KEY_GRANT, STREAM_REVOKED
from federation.events.chain import build_signed_batches, chain_start
from federation.events.identifiers import Dot, Origin
from federation.events.incarnations import LAST_INCARNATION, get_generation
from federation.events.merge import context_after
from federation.rules.acceptance import CONTEXT_UNKNOWN, COUNTER_TOO_HIGH
from federation.state.recovery import RecoveryStatus, rollback_record_key
from federation.writes.proposal import MAX_EVENT_BYTES, Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import reappend_preempted
from federation.writes.stream_revocation import build_key_grant, decide_revocation
from federation.writes.transfers import authority_key
from souverix.internal.v1.records_pb2 import Existence, LogRolledBack, StreamRevocation
from souverix.v1.policy_pb2 import PolicySpec
from tests.simulation.attention import confirm_membership
from tests.support.fakes.memory_controller import MemoryController, child_controller
from tests.unit.federation.revoked_tree import (
    POLICY,
    ZONE,
    CompromisedTree,
    batches_of,
    receive_batch,
    records,
    stream_of,
    winning_version,
)

HOUR_MS = 3_600_000


@pytest.fixture
def tree() -> CompromisedTree:
    return CompromisedTree()


def future_of(controller: MemoryController) -> tuple[Dot, ...]:
    return (Dot(controller.identity.origin, 10**9),)


def replace(parent: MemoryController, child: MemoryController, *, is_deferred: bool = False) -> Ed25519Signer:
    """Revokes a controller, and returns the key that its replacement is granted."""
    key, name, domain = Ed25519Signer.generate(), child.name, child.identity.domain

    def decide(proposal: Proposal) -> None:
        state, subject = proposal.state, f"controllers/{name}"
        revocation = decide_revocation(state, name, domain, "stolen", is_deferred=is_deferred)
        grant = build_key_grant(state, name, domain, key.public_key, parent.now_ms, is_replacement=True)
        proposal.write(domain, subject, STREAM_REVOKED, revocation, principal="user:test")
        proposal.write(domain, subject, KEY_GRANT, grant, principal="user:test")

    parent.submit(decide)
    return key


def is_revoked(at: MemoryController, owner: MemoryController, key: Ed25519Signer) -> bool:
    state = at.state
    return state.keys.is_revoked(owner.name, owner.identity.domain, key.key_id, state.authority)


def reconcile(controller: MemoryController) -> None:
    for _ in range(5):
        controller.submit(recovery.write_due_records)


def restore(controller: MemoryController, backup: int) -> None:
    controller.set_back(backup)
    controller.continue_after_incarnation(controller.identity.incarnation)
    reconcile(controller)


# Causal contexts.


@pytest.mark.parametrize("incarnation", ["1", "1-7"])
def test_a_revocation_voids_only_the_events_from_a_forged_context_on(tree: CompromisedTree, incarnation: str) -> None:
    def write_both(proposal: Proposal) -> None:
        context = (Dot(Origin(tree.root.name, incarnation), 10**9),)
        proposal.write(*POLICY, PolicySpec(version="honest"), principal="")
        proposal.write(*POLICY, PolicySpec(version="forged"), principal="", context=context)

    tree.zone.submit(write_both)
    tree.region.receive_from(tree.zone)
    assert tree.region.state.streams[stream_of(tree.zone)].waiting_reason == CONTEXT_UNKNOWN

    tree.region.revoke_controller(tree.zone.name)
    tree.root.receive_from(tree.region)

    assert winning_version(tree.root.state) == winning_version(tree.region.state) == "honest"
    assert not tree.root.state.blocked


@pytest.mark.parametrize("outcome", ["arrives", "is lost", "is void"])
def test_an_honest_write_waits_only_until_the_fate_of_its_predecessor_is_known(
    tree: CompromisedTree, outcome: str
) -> None:
    root, region, zone = tree.root, tree.region, tree.zone
    backup = len(region.commits)
    region.write_policy(ZONE, "first")
    zone.receive_from(region)
    zone.write_policy(ZONE, "second")
    root.receive(region.name, zone.commits[-1].batches[0])
    assert winning_version(root.state) == ""

    if outcome == "is lost":
        restore(region, backup)
    if outcome == "is void":
        root.revoke_controller(region.name)
    else:
        root.receive_from(region)

    assert winning_version(root.state) == "second"
    assert records(root.replayed()) == records(root.state)


def test_a_zone_does_not_inherit_a_claim_on_the_roots_future(tree: CompromisedTree) -> None:
    tree.region.write_policy(ZONE, "forged", context=future_of(tree.root))
    tree.zone.receive_from(tree.region)
    assert not tree.zone.write_policy(ZONE, "honest").context


def test_a_zone_does_not_inherit_the_roots_claim_on_the_regions_future(tree: CompromisedTree) -> None:
    tree.root.write_policy(ZONE, "forged", context=future_of(tree.region))
    tree.zone.receive_from(tree.root)
    assert not tree.zone.write_policy(ZONE, "honest").context


def test_an_invented_generation_does_not_block_a_zone_after_the_revocation(tree: CompromisedTree) -> None:
    context = (Dot(Origin(tree.region.name, LAST_INCARNATION), 1),)
    tree.region.write_policy(ZONE, "forged", context=context)
    tree.zone.receive_from(tree.region)
    tree.zone.write_policy(ZONE, "honest")

    tree.root.revoke_controller(tree.region.name)
    tree.root.receive(tree.region.name, tree.zone.commits[-1].batches[0])

    assert winning_version(tree.root.state) == "honest"


def test_a_claim_on_the_replacement_does_not_block_the_zone_that_inherits_it(tree: CompromisedTree) -> None:
    root, region, zone = tree.root, tree.region, tree.zone
    replace(root, region)
    replacement = Origin(region.name, root.state.keys.get_latest_generation(region.name))
    region.write_policy(ZONE, "forged", context=(Dot(replacement, 10**9),))
    zone.receive_from(region)
    zone.write_policy(ZONE, "honest")

    root.receive(region.name, zone.commits[-1].batches[0])

    assert winning_version(root.state) == "honest"


def sync(tree: CompromisedTree) -> None:
    """Lets the zone exchange events with the root, and repeat its preempted writes."""
    tree.zone.receive_from(tree.root)
    tree.zone.submit(reappend_preempted)
    tree.root.receive_from(tree.zone)


def assert_values(tree: CompromisedTree, *versions: str) -> None:
    for state in (tree.root.state, tree.zone.state, tree.zone.replayed()):
        assert sorted(sibling.body().version for sibling in state.siblings(POLICY)) == sorted(versions)
        assert not state.preempted_writes


def forge(tree: CompromisedTree, context: tuple[Dot, ...]) -> None:
    tree.region.write_policy(ZONE, "forged", context=context)
    tree.root.receive_from(tree.region)


def test_a_zone_keeps_writing_while_the_root_passes_on_a_claim_on_its_future(tree: CompromisedTree) -> None:
    forge(tree, future_of(tree.zone))
    tree.root.revoke_controller(tree.region.name)
    sync(tree)

    for _ in range(3):
        tree.root.write_policy(ZONE, "root")
        tree.zone.write_policy(ZONE, "zone")
        tree.root.receive_from(tree.zone)
        tree.zone.receive_from(tree.root)
        assert_values(tree, "root", "zone")

    assert len(tree.root.write_policy(ZONE, "resolved").context) == 4
    sync(tree)
    assert_values(tree, "resolved")


@pytest.mark.parametrize("lead", [1, 10**9])
def test_a_write_that_is_concurrent_with_an_inherited_claim_conflicts(tree: CompromisedTree, lead: int) -> None:
    write = tree.zone.write_policy(ZONE, "zone")
    tree.zone.submit(lambda p: p.write(ZONE, "policies/other", POLICY.aspect, PolicySpec(), principal=""))
    forge(tree, (Dot(write.origin, write.sequence + lead),))
    tree.root.revoke_controller(tree.region.name)
    tree.root.write_policy(ZONE, "root")

    sync(tree)

    assert_values(tree, "root", "zone")
    assert POLICY in tree.root.state.conflicts.open_keys


def test_a_waiting_claim_does_not_supersede_the_write_that_it_has_guessed(tree: CompromisedTree) -> None:
    forge(tree, (Dot(tree.root.identity.origin, 1),))
    assert tree.root.write_policy(ZONE, "root").sequence == 1

    tree.root.submit(reappend_preempted)

    sync(tree)
    assert_values(tree, "forged", "root")


def test_a_claim_on_an_alias_does_not_preempt_the_zone(tree: CompromisedTree) -> None:
    forge(tree, future_of(tree.zone))
    sync(tree)
    write = tree.zone.write_policy(ZONE, "zone")
    forge(
        tree,
        tuple(
            Dot(dot.origin, 10**9) if dot.origin.controller == tree.zone.name else dot
            for dot in context_after((write,))
        ),
    )

    sync(tree)

    assert_values(tree, "forged", "zone")


def test_a_padded_context_does_not_make_later_writes_too_large(tree: CompromisedTree) -> None:
    with mock.patch("federation.writes.proposal.MAX_CONTEXT_BYTES", MAX_EVENT_BYTES):
        forge(tree, (Dot(Origin("x" * (MAX_EVENT_BYTES - 500), "1"), 1),))

    tree.root.write_policy(ZONE, "v" * 1000)

    sync(tree)
    assert_values(tree, "v" * 1000)


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_an_incomplete_context_gives_the_same_values_in_any_order(
    tree: CompromisedTree, order: tuple[int, ...]
) -> None:
    context: tuple[Dot, ...] = ()
    batches = []
    for number in range(3):
        tree.zone.continue_after_incarnation(tree.zone.identity.incarnation)
        context = (tree.zone.write_policy(ZONE, str(number), context=context).dot,)
        batches.append(tree.zone.commits[-1].batches[0])

    for number in order:
        tree.region.receive(tree.zone.name, batches[number])

    assert [sibling.body().version for sibling in tree.region.state.siblings(POLICY)] == ["2"]


def test_a_deletion_does_not_inherit_a_claim(tree: CompromisedTree) -> None:
    forge(tree, future_of(tree.zone))
    tree.root.submit(lambda p: p.write(ZONE, POLICY.subject, EXISTENCE, Existence(), principal=""))
    tree.zone.write_policy(ZONE, "zone")

    sync(tree)

    assert (ZONE, POLICY.subject) in tree.root.state.lost_changes


# Key generations and terms.


@pytest.mark.parametrize(
    ("incarnation", "is_key_known"), [("7", True), (LAST_INCARNATION, True), (LAST_INCARNATION, False)]
)
def test_a_batch_beyond_the_granted_generation_is_not_stored(
    tree: CompromisedTree, incarnation: str, is_key_known: bool
) -> None:
    zone, write = tree.zone, tree.zone.write_policy(ZONE, "forged")
    stream = stream_of(zone)._replace(origin=Origin(zone.name, incarnation))
    signer = zone.signer if is_key_known else Ed25519Signer.generate()
    [(batch, _)] = build_signed_batches(signer, stream, chain_start(stream), [write], b"")

    assert receive_batch(tree.region, batch, zone.name) is ReceiveResult.QUARANTINED
    assert not is_revoked(tree.region, zone, replace(tree.region, zone))


@pytest.mark.parametrize("record", ["term", "grant", "revocation"])
def test_a_region_cannot_use_up_the_counters_of_a_zone(tree: CompromisedTree, record: str) -> None:
    region, name = tree.region, tree.zone.name
    subject = f"controllers/{name}"
    if record == "term":
        authority = deepcopy(region.state.authority.records[ZONE])
        authority.term = 2**64 - 1
        region.submit(lambda p: p.write(*authority_key(ZONE), authority, principal=""))
    elif record == "grant":
        key = Ed25519Signer.generate().public_key
        grant = build_key_grant(region.state, name, ZONE, key, 0, is_replacement=True)
        grant.first_incarnation = get_generation(LAST_INCARNATION)
        region.submit(lambda p: p.write(ZONE, subject, KEY_GRANT, grant, principal=""))
    else:
        revocation = StreamRevocation(controller=name, domain=ZONE, incarnation=LAST_INCARNATION)
        region.submit(lambda p: p.write(ZONE, subject, STREAM_REVOKED, revocation, principal=""))

    tree.root.receive_from(region)

    stream = stream_of(region)._replace(domain=ZONE)
    assert tree.root.state.streams[stream].quarantine_reason == COUNTER_TOO_HIGH


def test_a_region_cannot_raise_the_generation_of_a_sibling(tree: CompromisedTree) -> None:
    name = child_controller(tree.root, "sibling-control", "sibling").name
    revocation = StreamRevocation(controller=name, domain=ZONE, incarnation="e")
    tree.region.submit(lambda p: p.write(ZONE, f"controllers/{name}", STREAM_REVOKED, revocation, principal=""))

    tree.root.receive_from(tree.region)

    assert not tree.root.state.validity.restrictions.revoked_incarnation(name)
    assert tree.root.state.keys.get_latest_generation(name) == "1"


@pytest.mark.parametrize("incarnation", ["1-7", LAST_INCARNATION])
def test_a_forged_restore_record_does_not_affect_the_replacements_recovery(
    tree: CompromisedTree, incarnation: str
) -> None:
    region = tree.region
    key = rollback_record_key(region.identity.domain, region.name)
    record = LogRolledBack(incarnation=incarnation, key_epoch=2**64 - 1, repeats=2**32 - 1)
    record.time.FromMilliseconds(region.now_ms)
    record.end_time.FromMilliseconds(region.now_ms)
    region.submit(lambda p: p.write(*key, record, principal=""))
    tree.root.receive_from(region)
    region.signer = replace(tree.root, region)
    region.receive_from(tree.root)
    region.start_next_incarnation()

    restore(region, len(region.commits))

    assert RecoveryStatus(region.state, region.identity).is_recovery_mode
    region.submit(confirm_membership)
    assert not RecoveryStatus(region.state, region.identity).is_recovery_mode


# Generations that a restore has removed.


@pytest.mark.parametrize("case", ["at the root", "after the cut", "granted by another controller"])
def test_a_revocation_covers_a_forgotten_generation(tree: CompromisedTree, case: str) -> None:
    parent, child = (tree.root, tree.region) if case == "at the root" else (tree.region, tree.zone)
    granter = parent if case == "after the cut" else tree.root
    backup = len(parent.commits)
    stolen, lost_batches = replace(granter, child), batches_of(granter)
    parent.now_ms += HOUR_MS
    restore(parent, backup)
    new = replace(parent, child, is_deferred=True)
    if case == "after the cut":
        parent.submit(confirm_membership)
        reconcile(parent)

    for batch in lost_batches:
        parent.receive("a peer", batch)

    assert [is_revoked(parent, child, key) for key in (stolen, new)] == [True, False]
    assert parent.state.validity.restrictions.count_revoked_generations(child.name) == 2


@pytest.mark.parametrize("is_stolen_again", [False, True])
@pytest.mark.parametrize("lost_rebuilds", [1, 2])
def test_a_slow_clock_does_not_revoke_a_replacement(
    tree: CompromisedTree, lost_rebuilds: int, is_stolen_again: bool
) -> None:
    region, zone, backup = tree.region, tree.zone, len(tree.region.commits)
    stolen = [replace(region, zone) for _ in range(lost_rebuilds)]
    lost_batches = batches_of(region)
    region.now_ms -= HOUR_MS
    restore(region, backup)
    zone.signer = replace(region, zone, is_deferred=True)
    zone.receive_from(region)
    zone.start_next_incarnation()
    if is_stolen_again:
        region.revoke_controller(zone.name)

    for batch in lost_batches:
        region.receive(tree.root.name, batch)
    reconcile(region)

    assert is_revoked(region, zone, zone.signer) == is_stolen_again
    if not is_stolen_again:
        assert all(is_revoked(region, zone, key) for key in stolen)
        zone.receive_from(region)
        zone.start_next_incarnation()
        zone.write_policy(ZONE, "rebuilt")
        region.receive_from(zone)
        assert winning_version(region.state) == "rebuilt"


@pytest.mark.parametrize("case", ["at the root", "after the cut", "not deferred"])
def test_a_slow_clock_leaves_no_forgotten_generation_unrevoked(tree: CompromisedTree, case: str) -> None:
    parent, child = (tree.root, tree.region) if case == "at the root" else (tree.region, tree.zone)
    backup, key = len(parent.commits), POLICY._replace(domain=child.identity.domain)
    stolen, lost_batches = replace(parent, child), batches_of(parent)
    parent.now_ms -= HOUR_MS
    restore(parent, backup)
    child.signer = replace(parent, child, is_deferred=case != "not deferred")
    if case == "after the cut":
        parent.submit(confirm_membership)
    child.receive_from(parent)
    child.start_next_incarnation()
    child.write_policy(key.domain, "rebuilt")
    parent.receive_from(child)

    for batch in lost_batches:
        parent.receive("a peer", batch)
    reconcile(parent)

    assert [is_revoked(parent, child, signer) for signer in (stolen, child.signer)] == [True, False]
    assert winning_version(parent.state, key) == "rebuilt"
    assert not recovery.has_due_records(parent.state, parent.identity)


def test_a_cut_after_a_second_restore_spares_the_replacement(tree: CompromisedTree) -> None:
    region = tree.region
    restore(region, len(region.commits))
    key = replace(region, tree.zone, is_deferred=True)
    restore(region, len(region.commits))

    region.submit(confirm_membership)
    reconcile(region)

    assert not is_revoked(region, tree.zone, key)


def test_an_ancestors_concurrent_replacement_needs_a_revocation_of_its_own(tree: CompromisedTree) -> None:
    root, region, zone = tree.root, tree.region, tree.zone
    restore(region, len(region.commits))
    region.revoke_controller(zone.name)
    # The logs would be the same if this had happened first, and the region's clock were two hours slow.
    root.now_ms += HOUR_MS
    key = replace(root, zone)
    region.receive_from(root)
    reconcile(region)
    assert not is_revoked(region, zone, key)

    region.revoke_controller(zone.name)

    assert is_revoked(region, zone, key)
