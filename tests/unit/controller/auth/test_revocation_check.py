"""Tests that clients with revoked certificates are rejected, disconnected and tracked. Uses real certificates and a
fake clock.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from controller.auth import client_identity
from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.revocation_check import RevocationCheck
from controller.features.access.monitoring import RevokedCallerMonitor
from controller.fleet.revocation.entries import CALLER_TTL_MS, Revocations
from controller.fleet.revocation.targets import revocation_subject
from controller.scheduling import sliced_scan
from controller.scheduling.tasks import cancel_and_wait
from federation.events.aspects import REVOCATION
from souverix.trust.canonical_certificates import P256_ORDER, with_signature
from souverix.trust.certificates import check_issued, fingerprint
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import revocation_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import MemoryController, child_controller
from tests.unit.controller.auth.secured_calls import Region, TlsCallContext, issue_leaf

ZONE = "edge-zone-a1"


class RevocationHarness:
    """Region-a's client authenticator with revocation checks. The zone's CA is known."""

    def __init__(self, tree: CertificateTree) -> None:
        self.region = Region(tree)
        self.zone = child_controller(self.region.controller, f"{ZONE}-control", ZONE)
        self.region.publish_ca(ZONE, tree.authorities[ZONE].certificate)
        self.revocations = Revocations(self.region.controller.state, self.now_ms)
        monitor = RevokedCallerMonitor(self.now_ms)
        self.revoked_callers = monitor.callers
        self.region.authenticator.checks.append(RevocationCheck(self.revocations).check)
        self.region.authenticator.on_rejection.append(monitor.record)

    def now_ms(self) -> int:
        return int(self.region.now.timestamp() * 1000)

    def revoke(self, domain: str, by: MemoryController | None = None, **kind: Any) -> revocation_pb2.RevocationSpec:
        """Writes a revocation, and notifies the revocation check."""
        spec = revocation_pb2.RevocationSpec(certificates=revocation_pb2.RevokedCertificates(**kind), reason="lost")
        spec.revoke_time.FromDatetime(self.region.now)
        writer = by or self.region.controller
        writer.submit(
            lambda p: p.write(domain, revocation_subject(spec.certificates), REVOCATION, spec, principal="user:admin")
        )
        if writer is not self.region.controller:
            self.region.controller.receive_from(writer)
        self.heard()
        return spec

    def heard(self) -> None:
        applied = self.region.controller.last_applied
        assert applied is not None
        self.revocations.on_commit(applied)
        self.region.authenticator.on_commit(applied)

    def call(self, presented: Credentials) -> Any:
        return self.region.authenticator.authenticate(TlsCallContext(presented))

    def node(self, name: str = "n1", at: datetime | None = None) -> Credentials:
        return issue_leaf(self.region, ZONE, Kind.NODE, name, at=at)


@pytest.fixture
def harness(certificate_tree: CertificateTree) -> RevocationHarness:
    return RevocationHarness(certificate_tree)


def identity(principal: str, before: datetime) -> revocation_pb2.RevokedIdentity:
    found = revocation_pb2.RevokedIdentity(principal=principal)
    found.issued_before.FromDatetime(before)
    return found


def test_a_certificate_is_revoked_by_its_fingerprint_or_its_serial_number(harness: RevocationHarness) -> None:
    first, second, third = harness.node(), harness.node(), harness.node()
    for shown in (first, second, third):
        harness.call(shown)
    harness.revoke(ZONE, fingerprint=fingerprint(first.leaf))
    harness.revoke(ZONE, by=harness.zone, serial_number=f"{second.leaf.serial_number:x}")
    for shown in (first, second):
        assert harness.region.rejection_reason(shown) == "CERTIFICATE_REVOKED"
    assert harness.call(third).identity.name == "n1"


def test_domain_can_revoke_only_certificates_issued_by_its_own_ca(harness: RevocationHarness) -> None:
    presented = issue_leaf(harness.region, "region-a")
    harness.revoke(ZONE, by=harness.zone, fingerprint=fingerprint(presented.leaf))
    harness.revoke(ZONE, identity=identity("user:alice", harness.region.now + timedelta(minutes=1)))
    assert harness.call(presented).identity.name == "alice"


def test_identity_revocation_affects_only_earlier_certificates(harness: RevocationHarness) -> None:
    made_at = harness.region.tree.made_at
    old, other = harness.node(), harness.node("n2")
    harness.region.now = made_at + timedelta(minutes=1)
    harness.revoke(ZONE, identity=identity("node:n1", harness.region.now))
    assert harness.region.rejection_reason(old) == "CERTIFICATE_REVOKED"
    assert harness.call(other).identity.name == "n2"
    assert harness.call(harness.node(at=harness.region.now + timedelta(seconds=1)))


def test_revoking_a_ca_revokes_all_certificates_under_it(harness: RevocationHarness) -> None:
    """The zone's CA is revoked in the region, which issued it."""
    node, own = harness.node(), issue_leaf(harness.region, "region-a")
    harness.call(node)
    authority = harness.region.tree.authorities[ZONE].certificate
    harness.revoke("region-a", fingerprint=fingerprint(authority))
    assert harness.region.rejection_reason(node) == "CERTIFICATE_REVOKED"
    assert harness.call(own).identity.name == "alice"


def test_rejection_reports_revocation_time_author_and_reason(harness: RevocationHarness) -> None:
    shown = harness.node()
    harness.revoke(ZONE, fingerprint=fingerprint(shown.leaf))
    with pytest.raises(ClientRejected, match=r"node:n1 .* was revoked at .* by user:admin: lost") as exc_info:
        harness.call(shown)
    assert exc_info.value.client is not None
    assert exc_info.value.metadata["revocation"].startswith(f"domains/{ZONE}/revocations/sha256-")


async def test_running_rpc_is_aborted_when_its_certificate_is_revoked(harness: RevocationHarness) -> None:
    mine, other = harness.call(harness.node()), harness.call(harness.node("n2"))
    authenticator = harness.region.authenticator
    with pytest.raises(ClientRejected) as exc_info:  # noqa: PT012 what happens meanwhile ends it
        async with asyncio.timeout(60), authenticator.track(other), authenticator.track(mine):
            harness.revoke(ZONE, fingerprint=mine.fingerprint)
            await asyncio.Event().wait()
    assert exc_info.value.reason == "CERTIFICATE_REVOKED"
    assert not list(harness.revoked_callers.recent()), "it was ended, and has not called again"


def test_revoked_caller_is_tracked_until_it_stops_retrying(harness: RevocationHarness) -> None:
    shown = harness.node()
    now = harness.region.now
    harness.revoke(ZONE, identity=identity("node:n1", now + timedelta(seconds=1)))
    for _ in range(2):
        harness.region.rejection_reason(shown)
        harness.region.now += timedelta(seconds=30)
    (revoked_caller,) = harness.revoked_callers.recent()
    assert (revoked_caller.domain, revoked_caller.principal) == (ZONE, "node:n1")
    assert (revoked_caller.first_ms, revoked_caller.last_ms) == (
        int(now.timestamp() * 1000),
        int((now + timedelta(seconds=30)).timestamp() * 1000),
    )
    harness.call(harness.node(at=harness.region.now))
    assert list(harness.revoked_callers.recent()) == [revoked_caller], "the thief may call beside the robbed"
    harness.region.now += timedelta(milliseconds=CALLER_TTL_MS + 1000)
    assert not list(harness.revoked_callers.recent())


def test_indirectly_presented_certificate_is_also_checked(harness: RevocationHarness) -> None:
    authenticator, shown = harness.region.authenticator, harness.node()
    pem = shown.chain_pem.split(b"-----END")[0] + b"-----END CERTIFICATE-----\n"
    assert authenticator.authenticate_pem(b"words before it\n" + pem).identity.name == "n1"
    for rejection in (b"", b"none", shown.chain_pem):
        with pytest.raises(ClientRejected):
            authenticator.authenticate_pem(rejection)
    harness.revoke(ZONE, fingerprint=fingerprint(shown.leaf))
    with pytest.raises(ClientRejected) as found:
        authenticator.authenticate_pem(pem)
    assert found.value.reason == "CERTIFICATE_REVOKED"


def renew_credentials(harness: RevocationHarness, *earlier: Credentials, name: str = "n1") -> Credentials:
    """Renews the last certificate of a lineage. Renewals are an hour apart."""
    at = harness.region.tree.made_at + len(earlier) * timedelta(hours=1)
    return harness.region.tree.leaf(ZONE, Kind.NODE, name, at=at, renewed_from=earlier[-1].leaf).read()


def test_revocation_extends_to_renewals_of_the_certificate(harness: RevocationHarness) -> None:
    first = harness.node()
    second = renew_credentials(harness, first)
    third = renew_credentials(harness, first, second)
    other = renew_credentials(harness, harness.node())
    harness.region.now += timedelta(hours=3)
    for shown in (second, third, other):
        harness.call(shown)
    harness.revoke(ZONE, fingerprint=fingerprint(second.leaf))
    assert harness.call(first), "it came before the one that is revoked"
    assert harness.call(other)
    with pytest.raises(
        ClientRejected, match=r"was renewed from a certificate that was revoked at .* by user:admin: lost"
    ) as exc_info:
        harness.call(third)
    assert exc_info.value.metadata["revocation"].endswith(fingerprint(second.leaf))
    with pytest.raises(ClientRejected, match=r"zone-a1 was revoked at .*"):
        harness.call(second)


def reencode(issued: Credentials) -> Credentials:
    r, s = decode_dss_signature(issued.leaf.signature)
    return replace(issued, certificates=(with_signature(issued.leaf, r, P256_ORDER - s),))


@pytest.mark.parametrize("seen", [0, 1], ids=["original", "reencoded"])
def test_reencoding_a_certificate_does_not_evade_its_revocation(harness: RevocationHarness, seen: int) -> None:
    issued = harness.node()
    encodings = [issued, reencode(issued)]
    successors = [renew_credentials(harness, encoding) for encoding in encodings]
    harness.revoke(ZONE, fingerprint=harness.call(encodings[seen]).fingerprint)
    for candidate in (*encodings, *successors):
        assert harness.region.rejection_reason(candidate) == "CERTIFICATE_REVOKED"


def test_third_party_certificate_can_be_revoked_by_its_plain_hash(harness: RevocationHarness) -> None:
    issued = reencode(harness.node())
    harness.revoke(ZONE, fingerprint=issued.leaf.fingerprint(hashes.SHA256()).hex())
    for candidate in (issued, renew_credentials(harness, issued)):
        assert harness.region.rejection_reason(candidate) == "CERTIFICATE_REVOKED"


def test_renewal_does_not_evade_identity_revocation(harness: RevocationHarness) -> None:
    """A zone that had not received the revocation renewed the certificate after the revocation's cutoff."""
    made_at = harness.region.tree.made_at
    first = harness.node()
    late = renew_credentials(harness, first)
    harness.revoke(ZONE, identity=identity("node:n1", made_at + timedelta(minutes=1)))
    harness.region.now += timedelta(hours=2)
    assert harness.region.rejection_reason(late) == "CERTIFICATE_REVOKED"
    assert harness.call(harness.node(at=harness.region.now)), "what is issued anew is good"


def test_lineage_starts_at_first_issuance_without_clock_skew_allowance(harness: RevocationHarness) -> None:
    at, first = harness.region.tree.made_at, harness.node()
    late = renew_credentials(harness, first)
    harness.region.now += timedelta(hours=2)
    for shown in (first, late):
        assert harness.call(shown).lineage_start_s == int(at.astimezone(UTC).timestamp())


# More active calls than one iteration of the event loop may check.

SLICES, SLICE_SIZE = 3, 4


@pytest.fixture
async def calls(harness: RevocationHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[asyncio.Task[str]]]:
    """Active calls of the zone's nodes. A task returns the reason why its call was ended."""
    monkeypatch.setattr(sliced_scan, "SLICE_SIZE", SLICE_SIZE)

    async def call(name: str) -> str:
        with pytest.raises(ClientRejected) as exc_info:
            async with harness.region.authenticator.track(harness.call(harness.node(name))):
                await asyncio.Event().wait()
        return exc_info.value.reason

    tasks = [asyncio.create_task(call(f"n{number}")) for number in range(SLICES * SLICE_SIZE)]
    await asyncio.sleep(0)
    yield tasks
    await cancel_and_wait(*tasks)


def reissue_zone_ca(harness: RevocationHarness) -> str:
    """Publishes a new certificate for the zone CA's key, and returns its fingerprint."""
    authorities = harness.region.tree.authorities
    old = authorities[ZONE].certificate
    new = authorities["region-a"].issue_successor(old.public_key(), old, harness.region.now)
    harness.region.publish_ca(ZONE, new)
    return fingerprint(new)


@pytest.mark.parametrize(("change", "verifications"), [("renewal", 1), ("ca", 1), ("revocation", 0)])
async def test_a_recheck_runs_in_slices_and_verifies_one_certificate_per_issuer(
    harness: RevocationHarness,
    calls: list[asyncio.Task[str]],
    monkeypatch: pytest.MonkeyPatch,
    change: str,
    verifications: int,
) -> None:
    check, verify = Mock(), Mock(wraps=check_issued)
    harness.region.authenticator.checks.append(check)
    monkeypatch.setattr(client_identity, "check_issued", verify)
    if change == "renewal":
        harness.region.authenticator.recheck()
    elif change == "ca":
        reissue_zone_ca(harness)
    else:
        harness.revoke(ZONE, fingerprint="0" * 64)
    for iteration in range(1, SLICES + 1):
        assert check.call_count == iteration * SLICE_SIZE
        await asyncio.sleep(0)
    assert verify.call_count == verifications
    assert not any(call.done() for call in calls)


async def test_withdrawing_a_ca_during_a_recheck_aborts_all_its_rpcs(
    harness: RevocationHarness, calls: list[asyncio.Task[str]]
) -> None:
    harness.region.authenticator.recheck()
    harness.region.publish_ca(ZONE)
    assert harness.region.rejection_reason(harness.node()) == "CERTIFICATE_ISSUER_UNKNOWN"
    reasons = await asyncio.wait_for(asyncio.gather(*calls), 60)
    assert set(reasons) == {"CERTIFICATE_ISSUER_UNKNOWN"}


async def test_revoking_a_reissued_ca_aborts_rpcs_started_under_its_predecessor(
    harness: RevocationHarness, calls: list[asyncio.Task[str]]
) -> None:
    harness.revoke("region-a", fingerprint=reissue_zone_ca(harness))
    reasons = await asyncio.wait_for(asyncio.gather(*calls), 60)
    assert set(reasons) == {"CERTIFICATE_REVOKED"}


async def test_rpcs_that_finish_during_a_recheck_are_skipped(
    harness: RevocationHarness, calls: list[asyncio.Task[str]]
) -> None:
    check = Mock()
    harness.region.authenticator.checks.append(check)
    for call in calls:
        call.cancel()
    harness.region.authenticator.recheck()
    await asyncio.wait(calls)
    assert check.call_count == SLICE_SIZE


async def test_new_ca_of_another_domain_rechecks_no_calls(
    harness: RevocationHarness, calls: list[asyncio.Task[str]]
) -> None:
    check = Mock()
    harness.region.authenticator.checks.append(check)
    child_controller(harness.region.controller, "sibling-control", "sibling")
    harness.region.publish_ca("sibling")
    check.assert_not_called()


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=20)
@given(st.lists(st.tuples(st.sampled_from([ZONE, "sibling"]), st.booleans()), max_size=6))
def test_cached_identities_match_a_full_verification_after_ca_changes(
    certificate_tree: CertificateTree, changes: list[tuple[str, bool]]
) -> None:
    watched = RevocationHarness(certificate_tree)
    region = watched.region
    child_controller(region.controller, "sibling-control", "sibling")
    clients = [watched.node(), issue_leaf(region, "region-a")]

    def authenticate(authenticator: CertificateAuthenticator, client: Credentials) -> object:
        try:
            return authenticator.authenticate(TlsCallContext(client))
        except ClientRejected as rejection:
            return rejection.reason

    for domain, is_reissued in changes:
        if is_reissued:
            reissue_zone_ca(watched)
        else:
            region.publish_ca(domain)
        cached = region.authenticator
        fresh = CertificateAuthenticator(cached.credentials, region.controller.state, cached.now)
        for client in clients:
            assert authenticate(cached, client) == authenticate(fresh, client)
