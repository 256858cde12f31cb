"""Tests copying and reinstating membership decisions, including with a hostile child."""

import pytest

from controller.pki.signing import Ed25519Signer
from controller.pki.storage_cipher import StorageCipher
from federation.events.aspects import MEMBERSHIP_COPY, REVOCATION
from federation.events.causality import CausalContext
from federation.events.codec import stream_from_message
from federation.events.identifiers import Dot, Key, Origin
from federation.state.retirement import retirement_key
from federation.writes.membership_copies import BATCH_SIZE, MembershipCopies
from federation.writes.proposal import MAX_EVENT_BYTES, Proposal
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2, revocation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller


def reconcile(at: MemoryController) -> MembershipCopies:
    cipher = StorageCipher(at.signer.pem)
    copies = MembershipCopies(at.state, at.identity.domain, cipher)
    for _ in range(20):
        if not copies.has_work():
            return copies
        at.submit(copies.write_pending)
    raise AssertionError("the work does not end")


def restore(at: MemoryController, offset: int) -> None:
    """Restores a controller, and refills it with what any child has: the streams of its own domain."""
    batches = [batch for commit in at.commits[offset:] for batch in commit.batches]
    at.set_back(offset)
    at.continue_after_incarnation(at.identity.incarnation)
    for batch in batches:
        if batch.stream.domain == at.identity.domain:
            at.receive("sibling-control", batch)


def retire(at: MemoryController, domain: str, seen: CausalContext | None = None) -> None:
    retirement = authority_pb2.Retirement(domain=domain)
    at.submit(lambda p: p.write(*retirement_key(domain), retirement, principal="user:alice", context=seen))


def revoke(at: MemoryController, name: str, reason: str = "") -> Key:
    key = Key("zone", f"revocations/{name}", REVOCATION)
    spec = revocation_pb2.RevocationSpec(reason=reason)
    at.submit(lambda p: p.write(*key, spec, principal="user:alice"))
    return key


def copies_at(at: MemoryController) -> list[event_pb2.MembershipCopy]:
    keys = at.state.iter_subjects_in_all_domains("membership-copies")
    return [Key(*key, MEMBERSHIP_COPY).require(at.state) for key in keys]


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


@pytest.fixture
def zone(root: MemoryController) -> MemoryController:
    zone = child_controller(root, "zone-control", "zone")
    reconcile(root)
    return zone


def test_a_lost_join_is_listed_but_not_reinstated(root: MemoryController, zone: MemoryController) -> None:
    restore(root, 1)

    assert [record.controller for record in reconcile(root).find_lost_members()] == [zone.name]
    assert root.state.authority.get_record("zone") is None


@pytest.mark.usefixtures("zone")
def test_many_revocations_are_copied_once_and_reinstated(root: MemoryController) -> None:
    backup = len(root.commits)
    keys = [revoke(root, f"serial-{number}") for number in range(2 * BATCH_SIZE)]
    reconcile(root)
    restore(root, backup)

    reconcile(root)
    reconcile(root)

    assert all(len(root.state.siblings(key)) == 1 for key in keys)
    assert len(copies_at(root)) == len(keys) + 1
    assert len({len(copy.ciphertext) for copy in copies_at(root)}) == 1


@pytest.mark.usefixtures("zone")
def test_a_reinstated_decision_does_not_override_a_later_one(root: MemoryController) -> None:
    backup = len(root.commits)
    revoke(root, "bob", "earlier")
    reconcile(root)
    restore(root, backup)
    key = revoke(root, "bob", "later")

    reconcile(root)

    assert len(root.state.siblings(key)) == 2
    assert key.require(root.state).reason == "later"


def test_the_decisions_of_a_child_are_not_sent_to_its_siblings(root: MemoryController, zone: MemoryController) -> None:
    before = copies_at(root)
    revoke(zone, "bob")
    root.receive_from(zone)

    reconcile(root)

    assert copies_at(root) == before


@pytest.mark.parametrize("domain", [ROOT, "zone"])
def test_a_child_cannot_forge_a_copy(root: MemoryController, zone: MemoryController, domain: str) -> None:
    child_controller(root, "victim-control", "victim")
    event = event_pb2.Event(subject="domains/victim", retirement={"domain": "victim"})
    content = event_pb2.MembershipCopy.Content(
        domain="victim",
        dot={"controller": root.name, "incarnation": "1", "sequence": 9},
        event=event.SerializeToString(),
    )

    def write_copy(writer: MemoryController, domain: str, key: Ed25519Signer) -> None:
        ciphertext = StorageCipher(key.pem).encrypt(content.SerializeToString())
        copy = event_pb2.MembershipCopy(ciphertext=ciphertext)
        subject = "membership-copies/0"
        writer.submit(lambda p: p.write(domain, subject, MEMBERSHIP_COPY, copy, principal=""))
        root.receive_from(writer)
        reconcile(root)

    # A copy needs both the parent's signature and the parent's encryption.
    write_copy(zone, domain, root.signer)
    write_copy(root, ROOT, zone.signer)
    assert not root.state.authority.retired

    write_copy(root, ROOT, root.signer)
    assert "victim" in root.state.authority.retired


def test_a_forged_context_does_not_cause_endless_writes(root: MemoryController, zone: MemoryController) -> None:
    child_controller(zone, "site-control", "site")
    root.receive_from(zone)
    backup = len(root.commits)
    retire(root, "site")
    reconcile(root)
    restore(root, backup)
    retire(zone, "site", seen=(Dot(Origin(root.name, "2"), 10**9),))
    root.receive_from(zone)
    before = len(root.commits)

    reconcile(root)

    assert len(root.commits) <= before + 1


@pytest.mark.parametrize("forgery", ["timestamp", "past context", "future context"])
def test_a_zone_cannot_keep_a_lost_revocation_from_being_reinstated(
    root: MemoryController, zone: MemoryController, forgery: str
) -> None:
    backup = len(root.commits)
    key = revoke(root, "bob", "genuine")
    [lost] = root.state.siblings(key)
    reconcile(root)
    restore(root, backup)
    hlc, context = {
        "timestamp": (lost.hlc, ()),
        "past context": (None, (lost.dot,)),
        "future context": (None, (Dot(root.identity.origin, 10**9),)),
    }[forgery]
    spec = revocation_pb2.RevocationSpec()
    zone.submit(lambda p: p.write(*key, spec, principal="", hlc=hlc, context=context))
    root.receive_from(zone)

    reconcile(root)

    assert lost.body() in [sibling.body() for sibling in root.state.siblings(key)]


def test_the_writes_of_a_child_cause_no_work(root: MemoryController, zone: MemoryController) -> None:
    copies = reconcile(root)

    def flood(proposal: Proposal) -> None:
        for number in range(2 * BATCH_SIZE):
            spec, copy = revocation_pb2.RevocationSpec(), event_pb2.MembershipCopy()
            proposal.write("zone", f"revocations/{number}", REVOCATION, spec, principal="")
            proposal.write("zone", f"membership-copies/{number}", MEMBERSHIP_COPY, copy, principal="")

    zone.submit(flood)
    root.receive_from(zone)
    assert root.last_applied is not None
    copies.on_commit(root.last_applied)

    assert not copies.has_work()


@pytest.mark.usefixtures("zone")
def test_a_decision_that_is_too_large_to_copy_does_not_block_others(root: MemoryController) -> None:
    revoke(root, "bob", "x" * (MAX_EVENT_BYTES - 100))
    revoke(root, "carol")
    before = len(copies_at(root))

    reconcile(root)

    assert len(copies_at(root)) == before + 1


def test_invalidated_decision_is_not_reinstated(root: MemoryController) -> None:
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", "zone")
    child_controller(zone, "site-control", "site")
    region.receive_from(zone)
    root.receive_from(region)
    retire(region, "site")
    zone.receive_from(region)
    reconcile(zone)
    assert "site" in zone.state.authority.retired

    root.revoke_controller(region.name)
    zone.receive_from(root)
    reconcile(zone)

    assert "site" not in zone.state.authority.retired


def test_a_decision_in_a_thiefs_fork_is_not_reinstated(root: MemoryController) -> None:
    region = child_controller(root, "region-control", "region")
    metro = child_controller(region, "metro-control", "metro")
    child_controller(metro, "zone-control", "zone")
    region.receive_from(metro)
    theft = len(region.commits)
    forged = revoke(region, "forged")
    metro.receive_from(region)
    reconcile(metro)
    region.set_back(theft)
    genuine = revoke(region, "genuine")
    [batch] = region.commits[-1].batches
    root.receive_from(region)
    root.revoke_controller(region.name)
    metro.receive(region.name, root.commits[-1].batches[0])
    offset = metro.submit(lambda p: adopt(p, batch, region.name))
    streams = {stream_from_message(batch.stream): event_pb2.BatchSignature()}
    metro.submit(lambda p: truncate(p, streams, region.name, offset))

    reconcile(metro)

    assert metro.state.siblings(genuine)
    assert not metro.state.siblings(forged)
