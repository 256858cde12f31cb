"""Tests that the revocation index is independent of record order and drops expired entries."""

import itertools

import pytest

from controller.fleet.revocation.entries import MAX_CALLERS, Revocations, RevokedCallers
from controller.fleet.revocation.targets import (
    CertificateRef,
    identity_subject,
    is_revocation_subject,
    revocation_subject,
)
from federation.errors import InvalidWrite
from federation.events.aspects import KEY_GRANT, REVOCATION
from federation.events.identifiers import Dot, Key, Lane, StreamId
from federation.state.timestamp_caps import build_cap, cap_key
from federation.writes.pending_records import find_pending_timestamp_caps
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_key_grant
from souverix.v1 import revocation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

ONE = "a" * 64
NOBODY = "user:nobody"


class Clock:
    """A manual clock."""

    def __init__(self, now_ms: int = 0) -> None:
        self.now_ms = now_ms

    def __call__(self) -> int:
        return self.now_ms


def state_revocation(
    by: MemoryController, domain: str, before_s: int | None = None, expire_s: int | None = None
) -> None:
    """Writes a revocation of a fingerprint, or of n1's certificates issued before a time."""
    spec = revocation_pb2.RevocationSpec(reason="lost")
    if before_s is None:
        spec.certificates.fingerprint = ONE
    else:
        spec.certificates.identity.principal = "node:n1"
        spec.certificates.identity.issued_before.seconds = before_s
    if expire_s is not None:
        spec.expire_time.seconds = expire_s
    by.submit(lambda p: p.write(domain, revocation_subject(spec.certificates), REVOCATION, spec, principal="user:a"))


def test_latest_of_concurrent_revocations_wins_in_any_order() -> None:
    for first_s, second_s in ((100, 200), (200, 100)):
        root = root_controller()
        region = child_controller(root, "region-a-control", "region-a")
        state_revocation(root, "region-a", first_s, 1000)
        state_revocation(region, "region-a", second_s, 2000)
        region.receive_from(root)
        root.receive_from(region)
        for controller in (root, region):
            index = Revocations(controller.state, Clock())
            assert index.find((), "region-a", "node:n1", 199) is not None
            assert index.find((), "region-a", "node:n1", 200) is None
            entry = index.get_active("region-a", identity_subject("node:n1"))
            assert entry is not None
            assert entry.expire_ms == 2_000_000


@pytest.mark.parametrize("zone_writes_first", [False, True])
def test_a_zone_cannot_weaken_the_revocation_of_an_ancestor(*, zone_writes_first: bool) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    key = Key("zone", identity_subject("node:n1"), REVOCATION)
    expired = revocation_pb2.RevocationSpec(expire_time={"seconds": 1})
    all_root_writes = (Dot(root.identity.origin, 10**9),)
    zone.submit(lambda p: p.write(*key, expired, principal="", context=all_root_writes))

    if zone_writes_first:
        root.receive_from(zone)
    state_revocation(root, "zone", 200, 1000)
    root.receive_from(zone)
    zone.receive_from(root)

    for controller in (root, zone):
        assert Revocations(controller.state, Clock(999_000)).find((), "zone", "node:n1", 199)
    # An inherited context could make the ancestor's event too large to write.
    [own] = (sibling for sibling in root.state.siblings(key) if sibling.origin == root.identity.origin)
    assert not own.context


@pytest.mark.parametrize("owner", ["", "node:n1", "node:other"])
def test_a_zone_cannot_change_the_owner_or_time_of_a_revocation(owner: str) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    key = Key("zone", f"revocations/sha256-{ONE}", REVOCATION)
    genuine = revocation_pb2.RevocationSpec(principal="node:n1", revoke_time={"seconds": 200})
    forged = revocation_pb2.RevocationSpec(principal=owner, revoke_time={"seconds": 1})
    root.submit(lambda p: p.write(*key, genuine, principal="user:a"))
    zone.receive_from(root)

    zone.submit(lambda p: p.write(*key, forged, principal=""))
    root.receive_from(zone)

    index = Revocations(root.state, Clock())
    assert index.last_certificate_revocation_ms("zone", "node:n1") == 200_000
    assert index.has_revoked_since("zone", "node:n1", 199_000)


@pytest.mark.parametrize("domain", ["zone", "site"])
def test_a_zone_cannot_backdate_a_revocation_by_granting_a_key_to_its_ancestor(domain: str) -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    site = child_controller(zone, "site-control", "site")
    root.receive_from(zone)
    now_s = root.now_ms // 1000
    state_revocation(root, domain, now_s)
    grant = build_key_grant(zone.state, root.name, "site", site.signer.public_key, 0)
    cap = build_cap(StreamId(domain, root.identity.origin, Lane.CONTROL), (1, 10**9), b"", 1)

    zone.submit(lambda p: p.write("site", f"controllers/{root.name}", KEY_GRANT, grant, principal=""))
    zone.submit(lambda p: p.write(*cap_key(domain, cap), cap, principal=""))
    root.receive_from(zone)

    assert Revocations(root.state, Clock()).find((), domain, "node:n1", now_s - 1)
    assert not root.state.keys.has_key(root.name, grant.key_id)


def test_incremental_index_matches_the_index_after_a_restart() -> None:
    root = root_controller()
    index = Revocations(root.state, Clock())
    certificate = CertificateRef(ROOT, ONE, "1f")
    assert index.find((certificate,), ROOT, NOBODY, 0) is None
    state_revocation(root, ROOT)
    assert root.last_applied is not None
    index.on_commit(root.last_applied)
    for revocations in (index, Revocations(root.state, Clock())):
        assert revocations.find((certificate,), ROOT, NOBODY, 0) is not None
        assert revocations.find((certificate._replace(domain="region-a"),), ROOT, NOBODY, 0) is None
        assert revocations.count(ROOT) == 1


def test_expired_entry_is_dropped_unless_extended() -> None:
    root, clock = root_controller(), Clock()
    index = Revocations(root.state, clock)
    assert index.count(ROOT) == 0
    for expire_s in (10, 20):
        state_revocation(root, ROOT, 5, expire_s)
        assert root.last_applied is not None
        index.on_commit(root.last_applied)
    clock.now_ms = 10_000
    assert index.count(ROOT) == 1
    clock.now_ms = 20_000
    assert index.count(ROOT) == 0
    assert index.find((), ROOT, "node:n1", 1) is None
    assert Revocations(root.state, clock).count(ROOT) == 0
    assert index.find((), ROOT, "node:n1", 1, include_expired=True) is not None
    assert index.find((), ROOT, "node:n1", 5, include_expired=True) is None


def test_temporary_clock_jump_does_not_drop_revocations() -> None:
    root, clock = root_controller(), Clock(5_000)
    state_revocation(root, ROOT, 5, 10)
    state_revocation(root, ROOT, expire_s=20)
    index = Revocations(root.state, clock)
    assert index.count(ROOT) == 2
    clock.now_ms = 30_000
    assert index.count(ROOT) == 0
    clock.now_ms = 15_000
    assert index.count(ROOT) == 1
    clock.now_ms = 5_000
    assert index.count(ROOT) == 2
    assert index.find((), ROOT, "node:n1", 1) is not None


def test_future_dated_revocation_does_not_affect_later_certificates() -> None:
    root = root_controller()
    true_ms = root.now_ms
    root.now_ms += 6 * 86_400_000
    state_revocation(root, ROOT, root.now_ms // 1000)
    root.now_ms = true_ms
    index = Revocations(root.state, lambda: true_ms)
    in_an_hour_s = true_ms // 1000 + 3_600
    assert index.find((), ROOT, "node:n1", in_an_hour_s) is not None

    def admit(proposal: Proposal) -> None:
        for key, record in find_pending_timestamp_caps(root.state, ROOT, true_ms):
            proposal.write(*key, record, principal="controller:test")

    root.submit(admit)
    assert root.last_applied is not None
    index.on_commit(root.last_applied)
    assert index.find((), ROOT, "node:n1", in_an_hour_s) is None
    assert index.find((), ROOT, "node:n1", true_ms // 1000 - 1) is not None


def test_revocation_without_expiry_is_permanent() -> None:
    root = root_controller()
    state_revocation(root, ROOT)
    assert Revocations(root.state, Clock(2**45)).count(ROOT) == 1


def test_value_that_contradicts_its_subject_does_not_undo_the_revocation() -> None:
    root = root_controller()
    state_revocation(root, ROOT)
    other = revocation_pb2.RevocationSpec(reason="none")
    other.certificates.fingerprint = "b" * 64
    subject = f"revocations/sha256-{ONE}"
    root.submit(lambda p: p.write(ROOT, subject, REVOCATION, other, principal="user:a"))
    index = Revocations(root.state, Clock())
    assert index.find((CertificateRef(ROOT, ONE, "1f"),), ROOT, NOBODY, 0) is not None


@pytest.mark.parametrize(
    "subject", [f"revocations/sha256-{ONE}", "revocations/serial-1f", "revocations/identity-node-Edge_7.a-b"]
)
def test_revocation_subjects_are_distinguished_from_other_subjects(subject: str) -> None:
    assert is_revocation_subject(subject)
    for false in (subject + "/x", subject.replace("revocations", "bindings"), subject[:-1] + "é", ""):
        assert not is_revocation_subject(false)


def test_revocation_without_a_target_is_rejected() -> None:
    made = itertools.starmap(
        lambda field, value: revocation_pb2.RevokedCertificates(**{field: value}),
        [
            ("fingerprint", "abc"),
            ("fingerprint", "A" * 64),
            ("serial_number", ""),
            ("serial_number", "0f"),
            ("serial_number", "1" * 41),
        ],
    )
    for certificates in (*made, revocation_pb2.RevokedCertificates()):
        with pytest.raises(InvalidWrite):
            revocation_subject(certificates)
    for principal in ("", "node:", "node:a b", "ca:region-a", "edge-7", "node:" + "a" * 129):
        with pytest.raises(InvalidWrite):
            identity_subject(principal)


def test_tracked_callers_are_limited_and_the_least_recent_are_evicted() -> None:
    clock = Clock(1)
    revoked_callers = RevokedCallers(clock)
    for number in range(MAX_CALLERS + 1):
        revoked_callers.record_rejection("region-a", f"node:n{number}", "revoked")
    revoked_callers.record_rejection("region-a", "node:n1", "revoked")
    names = [revoked_caller.principal for revoked_caller in revoked_callers.recent()]
    assert len(names) == MAX_CALLERS
    assert "node:n0" not in names
    assert names[-1] == "node:n1"
