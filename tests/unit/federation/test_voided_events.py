"""Tests the reports of voided events, and the rules for deferred revocations."""

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import STREAM_REVOKED
from federation.rules.evidence import MAX_EVIDENCE_PER_STREAM
from federation.state.recovery import RecoveryStatus
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes import deferred_revocations
from federation.writes.pending_records import iter_pending_drop_records
from federation.writes.receive import ReceiveResult
from federation.writes.stream_revocation import decide_revocation
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller
from tests.support.fakes.memory_store import MemoryStore

Tree = tuple[MemoryController, MemoryController, MemoryController]


@pytest.fixture
def tree() -> Tree:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", "zone")
    root.receive_from(region)
    return root, region, zone


def reported_requests(at: MemoryController) -> set[str]:
    records = iter_pending_drop_records(at.state, at.identity.domain)
    return {event.request_id for _, record in records for event in record.events} - {""}


def send_last_batch(sender: MemoryController, receiver: MemoryController) -> ReceiveResult:
    return receiver.submit(lambda p: p.receive(sender.name, sender.commits[-1].batches[0]))


def revoke_zone(region: MemoryController, *, is_deferred: bool) -> None:
    revocation = decide_revocation(region.state, "zone-control", "zone", "stolen", is_deferred=is_deferred)
    key = "zone", "controllers/zone-control", STREAM_REVOKED
    region.submit(lambda p: p.write(*key, revocation, principal="user:test"))


def test_an_honest_zone_is_reported_until_it_is_registered_again(tree: Tree) -> None:
    root, region, zone = tree
    zone.write_policy("zone", "v1", request_id="honest")
    site = child_controller(zone, "site-control", "site")
    site.write_policy("site", "v1", request_id="indirect")
    for parent, child in ((zone, site), (region, zone), (root, region)):
        parent.receive_from(child)

    root.revoke_controller(region.name, {})
    assert reported_requests(root) == {"honest", "indirect"}
    # A record in the root domain would be replicated to all other regions.
    assert {key.domain for key, _ in iter_pending_drop_records(root.state, ROOT)} == {"region"}

    root.declare("zone", "region", zone)
    assert not reported_requests(root)


def test_all_batches_that_arrive_after_a_revocation_are_reported(tree: Tree) -> None:
    _, region, zone = tree
    region.revoke_controller(zone.name)

    for request_id in ("first", "second"):
        zone.write_policy("zone", "v1", request_id=request_id)
        assert send_last_batch(zone, region) is ReceiveResult.QUARANTINED

    assert reported_requests(region) == {"first", "second"}


def test_client_writes_outlast_automatic_events_and_a_restart(tree: Tree, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.state.dropped_events.MAX_TRACKED_EVENTS", 32)
    _, region, zone = tree
    request_ids = {f"request-{number}" for number in range(30)}
    for request_id in request_ids:
        zone.write_policy("zone", "v1", request_id=request_id)
    for _ in range(30):
        zone.write_policy("zone", "v1", principal="controller:zone-control")
    region.receive_from(zone)
    region.revoke_controller(zone.name, {})

    arguments = (region.name, region.state.keys.verifier, region.root_signer.public_key)
    store, state = MemoryStore(), FederationState(*arguments, region.state.validity.preloaded)
    store.follow(state)
    for commit in region.commits:
        store.record_commit(state.apply(commit.offset, commit))
    store.store(lambda: True)
    region.state = store.restored(FederationState(*arguments))

    assert reported_requests(region) == request_ids


def test_a_deferred_revocation_may_overtake_the_events_that_its_author_has(tree: Tree) -> None:
    root, region, zone = tree
    zone.write_policy("zone", "v1")
    region.receive_from(zone)
    revoke_zone(region, is_deferred=True)

    send_last_batch(region, root)
    root.receive_from(region)

    assert list(root.state.iter_subjects("zone", "policies"))


def test_a_region_cannot_make_the_root_sign_a_revocation(tree: Tree) -> None:
    root, region, zone = tree
    revocation = decide_revocation(region.state, zone.name, "zone", "forged", is_deferred=True)
    revocation.deferred_by = root.name
    key = "zone", "controllers/zone-control", STREAM_REVOKED
    region.submit(lambda p: p.write(*key, revocation, principal="user:test"))

    root.receive_from(region)

    for state in (root.state, root.replayed()):
        assert not deferred_revocations.list_own_deferred(state)
    assert deferred_revocations.list_own_deferred(region.state)


def test_a_replacement_waits_for_the_parents_events_and_keeps_its_new_key(tree: Tree) -> None:
    root, region, zone = tree
    zone.write_policy("zone", "v1")
    send_last_batch(zone, root)
    revoke_zone(region, is_deferred=True)
    revoke_zone(region, is_deferred=RecoveryStatus(region.state, region.identity).forbids_ending_streams(zone.name))
    new_key = Ed25519Signer.generate()
    region.grant_key(zone.name, new_key.public_key)
    assert send_last_batch(zone, region) is ReceiveResult.QUARANTINED
    root.receive_from(region)
    [deferred] = deferred_revocations.iter_due_targets(root.state, root.identity)
    root.submit(lambda p: deferred_revocations.write_target(p, deferred))
    send_last_batch(root, region)
    assert not any(deferred_revocations.iter_due_cuts(region.state, region.identity))

    region.receive_from(root)
    [due] = deferred_revocations.iter_due_cuts(region.state, region.identity)
    region.submit(lambda p: deferred_revocations.write_cut(p, due))

    state = region.state
    assert not deferred_revocations.list_own_deferred(state)
    assert not any(iter_pending_drop_records(state, "region"))
    assert list(state.iter_subjects("zone", "policies"))
    assert not state.keys.is_revoked(zone.name, "zone", new_key.key_id, state.authority)


def test_a_child_cannot_backdate_the_arrival_of_its_events(tree: Tree) -> None:
    root, region, _ = tree
    region.write_policy("region", "v1")
    [batch] = region.commits[-1].batches
    batch.arrivals.add(last_sequence=1, time_ms=1)
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, region.name, "region")

    assert root.submit(lambda p: receive_on_link(p, scope, batch)) is ReceiveResult.ACCEPTED
    assert not root.commits[-1].batches[0].arrivals


@pytest.mark.parametrize("child", ["zone", "keyless"])
def test_a_child_cannot_block_an_ancestors_stream_with_a_forged_batch(tree: Tree, child: str) -> None:
    root, region, _ = tree
    root.write_policy(ROOT, "v1")
    [batch] = root.commits[-1].batches
    scope = LinkScope(region.state, "region", region.name, PeerRole.CHILD, f"{child}-control", child)

    batch.signature.key_id = Ed25519Signer.generate().key_id
    assert region.submit(lambda p: receive_on_link(p, scope, batch)) is ReceiveResult.KEY_AWAITED

    batch.signature.key_id = root.signer.key_id
    assert region.submit(lambda p: receive_on_link(p, scope, batch)) is ReceiveResult.ACCEPTED


@pytest.mark.parametrize("forgery", ["signature", "events"])
def test_a_forged_batch_is_not_reported_as_voided(tree: Tree, forgery: str) -> None:
    root, region, zone = tree
    root.revoke_controller(zone.name)
    zone.write_policy("zone", "v1", request_id="honest")
    if forgery == "signature":
        zone.write_policy("zone", "v2", request_id="forged")
        sender, [batch] = zone, zone.commits[-1].batches
        batch.signature.value = bytes(64)
    else:
        sender, [batch] = region, zone.commits[-1].batches
        batch.events[:] = [event.replace(b"honest", b"forged") for event in batch.events]

    assert root.submit(lambda p: p.receive(sender.name, batch)) is ReceiveResult.QUARANTINED

    assert not reported_requests(root)


def test_a_report_says_when_late_batches_are_no_longer_stored(tree: Tree) -> None:
    _, region, zone = tree
    region.revoke_controller(zone.name)

    for count in range(1, MAX_EVIDENCE_PER_STREAM + 1):
        zone.write_policy("zone", "v1")
        send_last_batch(zone, region)
        [(_, record)] = iter_pending_drop_records(region.state, "region")
        assert record.late_batch_limit_reached == (count == MAX_EVIDENCE_PER_STREAM)
