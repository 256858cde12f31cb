"""Tests that clients with revoked certificates are rejected, disconnected and tracked. Uses real certificates and a
fake clock.
"""

from __future__ import annotations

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
from tests.support.fakes.federation_fixture import MemoryController, controller_below
from tests.unit.controller.auth.secured_calls import Region, SecuredCall, leaf

ZONE = "edge-zone-a1"


class Watched:
    """Region-a's bearers, held against what is revoked; the zone's authority is known."""

    def __init__(self, tree: CertificateTree) -> None:
        self.region = Region(tree)
        self.zone = controller_below(self.region.controller, f"{ZONE}-control", ZONE)
        self.region.state_authority(ZONE, tree.authorities[ZONE].certificate)
        self.revocations = Revocations(self.region.controller.state, self.now_ms)
        monitor = RevokedCallerMonitor(self.now_ms)
        self.revoked_callers = monitor.callers
        self.region.authenticator.checks.append(RevocationCheck(self.revocations).check)
        self.region.authenticator.on_rejection.append(monitor.record)

    def now_ms(self) -> int:
        return int(self.region.now.timestamp() * 1000)

    def revoke(self, domain: str, by: MemoryController | None = None, **kind: Any) -> revocation_pb2.RevocationSpec:
        """States a revocation, and has it heard of."""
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

    def call(self, shown: Credentials) -> Any:
        return self.region.authenticator.authenticate(SecuredCall(shown))

    def node(self, name: str = "n1", at: datetime | None = None) -> Credentials:
        return leaf(self.region, ZONE, Kind.NODE, name, at=at)


@pytest.fixture
def watched(certificate_tree: CertificateTree) -> Watched:
    return Watched(certificate_tree)


def identity(principal: str, before: datetime) -> revocation_pb2.RevokedIdentity:
    found = revocation_pb2.RevokedIdentity(principal=principal)
    found.issued_before.FromDatetime(before)
    return found


def test_a_certificate_is_revoked_by_its_fingerprint_or_its_serial_number(watched: Watched) -> None:
    first, second, third = watched.node(), watched.node(), watched.node()
    for shown in (first, second, third):
        watched.call(shown)
    watched.revoke(ZONE, fingerprint=fingerprint(first.leaf))
    watched.revoke(ZONE, by=watched.zone, serial_number=f"{second.leaf.serial_number:x}")
    for shown in (first, second):
        assert watched.region.refusal(shown) == "CERTIFICATE_REVOKED"
    assert watched.call(third).identity.name == "n1"


def test_domain_can_revoke_only_certificates_issued_by_its_own_ca(watched: Watched) -> None:
    shown = leaf(watched.region, "region-a")
    watched.revoke(ZONE, by=watched.zone, fingerprint=fingerprint(shown.leaf))
    watched.revoke(ZONE, identity=identity("user:alice", watched.region.now + timedelta(minutes=1)))
    assert watched.call(shown).identity.name == "alice"


def test_identity_revocation_affects_only_earlier_certificates(watched: Watched) -> None:
    made_at = watched.region.tree.made_at
    old, other = watched.node(), watched.node("n2")
    watched.region.now = made_at + timedelta(minutes=1)
    watched.revoke(ZONE, identity=identity("node:n1", watched.region.now))
    assert watched.region.refusal(old) == "CERTIFICATE_REVOKED"
    assert watched.call(other).identity.name == "n2"
    assert watched.call(watched.node(at=watched.region.now + timedelta(seconds=1)))


def test_revoking_a_ca_revokes_all_certificates_under_it(watched: Watched) -> None:
    """The zone's authority is revoked in the region, which issued it."""
    node, own = watched.node(), leaf(watched.region, "region-a")
    watched.call(node)
    authority = watched.region.tree.authorities[ZONE].certificate
    watched.revoke("region-a", fingerprint=fingerprint(authority))
    assert watched.region.refusal(node) == "CERTIFICATE_REVOKED"
    assert watched.call(own).identity.name == "alice"


def test_rejection_reports_revocation_time_author_and_reason(watched: Watched) -> None:
    shown = watched.node()
    watched.revoke(ZONE, fingerprint=fingerprint(shown.leaf))
    with pytest.raises(ClientRejected, match=r"node:n1 .* was revoked at .* by user:admin: lost") as refused:
        watched.call(shown)
    assert refused.value.client is not None
    assert refused.value.metadata["revocation"].startswith(f"domains/{ZONE}/revocations/sha256-")


async def test_running_rpc_is_aborted_when_its_certificate_is_revoked(watched: Watched) -> None:
    mine, other = watched.call(watched.node()), watched.call(watched.node("n2"))
    authenticator = watched.region.authenticator
    with pytest.raises(ClientRejected) as refused:  # noqa: PT012 what happens meanwhile ends it
        async with asyncio.timeout(60), authenticator.track(other), authenticator.track(mine):
            watched.revoke(ZONE, fingerprint=mine.fingerprint)
            await asyncio.Event().wait()
    assert refused.value.reason == "CERTIFICATE_REVOKED"
    assert not list(watched.revoked_callers.recent()), "it was ended, and has not called again"


def test_revoked_caller_is_tracked_until_it_stops_retrying(watched: Watched) -> None:
    shown = watched.node()
    now = watched.region.now
    watched.revoke(ZONE, identity=identity("node:n1", now + timedelta(seconds=1)))
    for _ in range(2):
        watched.region.refusal(shown)
        watched.region.now += timedelta(seconds=30)
    (revoked_caller,) = watched.revoked_callers.recent()
    assert (revoked_caller.domain, revoked_caller.principal) == (ZONE, "node:n1")
    assert (revoked_caller.first_ms, revoked_caller.last_ms) == (
        int(now.timestamp() * 1000),
        int((now + timedelta(seconds=30)).timestamp() * 1000),
    )
    watched.call(watched.node(at=watched.region.now))
    assert list(watched.revoked_callers.recent()) == [revoked_caller], "the thief may call beside the robbed"
    watched.region.now += timedelta(milliseconds=CALLER_TTL_MS + 1000)
    assert not list(watched.revoked_callers.recent())


def test_indirectly_presented_certificate_is_also_checked(watched: Watched) -> None:
    authenticator, shown = watched.region.authenticator, watched.node()
    pem = shown.chain_pem.split(b"-----END")[0] + b"-----END CERTIFICATE-----\n"
    assert authenticator.authenticate_pem(b"words before it\n" + pem).identity.name == "n1"
    for refused in (b"", b"none", shown.chain_pem):
        with pytest.raises(ClientRejected):
            authenticator.authenticate_pem(refused)
    watched.revoke(ZONE, fingerprint=fingerprint(shown.leaf))
    with pytest.raises(ClientRejected) as found:
        authenticator.authenticate_pem(pem)
    assert found.value.reason == "CERTIFICATE_REVOKED"


def renewed(watched: Watched, *earlier: Credentials, name: str = "n1") -> Credentials:
    """What was renewed from the last of a line, an hour later each."""
    at = watched.region.tree.made_at + len(earlier) * timedelta(hours=1)
    return watched.region.tree.leaf(ZONE, Kind.NODE, name, at=at, renewed_from=earlier[-1].leaf).read()


def test_revocation_extends_to_renewals_of_the_certificate(watched: Watched) -> None:
    first = watched.node()
    second = renewed(watched, first)
    third = renewed(watched, first, second)
    other = renewed(watched, watched.node())
    watched.region.now += timedelta(hours=3)
    for shown in (second, third, other):
        watched.call(shown)
    watched.revoke(ZONE, fingerprint=fingerprint(second.leaf))
    assert watched.call(first), "it came before the one that is revoked"
    assert watched.call(other)
    with pytest.raises(
        ClientRejected, match=r"was renewed from a certificate that was revoked at .* by user:admin: lost"
    ) as refused:
        watched.call(third)
    assert refused.value.metadata["revocation"].endswith(fingerprint(second.leaf))
    with pytest.raises(ClientRejected, match=r"zone-a1 was revoked at .*"):
        watched.call(second)


def reencode(issued: Credentials) -> Credentials:
    r, s = decode_dss_signature(issued.leaf.signature)
    return replace(issued, certificates=(with_signature(issued.leaf, r, P256_ORDER - s),))


@pytest.mark.parametrize("seen", [0, 1], ids=["original", "reencoded"])
def test_reencoding_a_certificate_does_not_evade_its_revocation(watched: Watched, seen: int) -> None:
    issued = watched.node()
    encodings = [issued, reencode(issued)]
    successors = [renewed(watched, each) for each in encodings]
    watched.revoke(ZONE, fingerprint=watched.call(encodings[seen]).fingerprint)
    for each in (*encodings, *successors):
        assert watched.region.refusal(each) == "CERTIFICATE_REVOKED"


def test_third_party_certificate_can_be_revoked_by_its_plain_hash(watched: Watched) -> None:
    issued = reencode(watched.node())
    watched.revoke(ZONE, fingerprint=issued.leaf.fingerprint(hashes.SHA256()).hex())
    for each in (issued, renewed(watched, issued)):
        assert watched.region.refusal(each) == "CERTIFICATE_REVOKED"


def test_renewal_does_not_evade_identity_revocation(watched: Watched) -> None:
    """A zone that had not heard of it renewed later than until when the identity was revoked."""
    made_at = watched.region.tree.made_at
    first = watched.node()
    late = renewed(watched, first)
    watched.revoke(ZONE, identity=identity("node:n1", made_at + timedelta(minutes=1)))
    watched.region.now += timedelta(hours=2)
    assert watched.region.refusal(late) == "CERTIFICATE_REVOKED"
    assert watched.call(watched.node(at=watched.region.now)), "what is issued anew is good"


def test_lineage_starts_at_first_issuance_without_clock_skew_allowance(watched: Watched) -> None:
    at, first = watched.region.tree.made_at, watched.node()
    late = renewed(watched, first)
    watched.region.now += timedelta(hours=2)
    for shown in (first, late):
        assert watched.call(shown).lineage_start_s == int(at.astimezone(UTC).timestamp())


# More active calls than one iteration of the event loop may check.

SLICES, SLICE_SIZE = 3, 4


@pytest.fixture
async def calls(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[asyncio.Task[str]]]:
    """Active calls of the zone's nodes. A task returns the reason why its call was ended."""
    monkeypatch.setattr(sliced_scan, "SLICE_SIZE", SLICE_SIZE)

    async def call(name: str) -> str:
        with pytest.raises(ClientRejected) as refused:
            async with watched.region.authenticator.track(watched.call(watched.node(name))):
                await asyncio.Event().wait()
        return refused.value.reason

    tasks = [asyncio.create_task(call(f"n{number}")) for number in range(SLICES * SLICE_SIZE)]
    await asyncio.sleep(0)
    yield tasks
    await cancel_and_wait(*tasks)


def reissue_zone_ca(watched: Watched) -> str:
    """Publishes a new certificate for the zone CA's key, and returns its fingerprint."""
    authorities = watched.region.tree.authorities
    old = authorities[ZONE].certificate
    new = authorities["region-a"].issue_successor(old.public_key(), old, watched.region.now)
    watched.region.state_authority(ZONE, new)
    return fingerprint(new)


@pytest.mark.parametrize(("change", "verifications"), [("renewal", 1), ("ca", 1), ("revocation", 0)])
async def test_a_recheck_runs_in_slices_and_verifies_one_certificate_per_issuer(
    watched: Watched, calls: list[asyncio.Task[str]], monkeypatch: pytest.MonkeyPatch, change: str, verifications: int
) -> None:
    check, verify = Mock(), Mock(wraps=check_issued)
    watched.region.authenticator.checks.append(check)
    monkeypatch.setattr(client_identity, "check_issued", verify)
    if change == "renewal":
        watched.region.authenticator.recheck()
    elif change == "ca":
        reissue_zone_ca(watched)
    else:
        watched.revoke(ZONE, fingerprint="0" * 64)
    for iteration in range(1, SLICES + 1):
        assert check.call_count == iteration * SLICE_SIZE
        await asyncio.sleep(0)
    assert verify.call_count == verifications
    assert not any(call.done() for call in calls)


async def test_withdrawing_a_ca_during_a_recheck_aborts_all_its_rpcs(
    watched: Watched, calls: list[asyncio.Task[str]]
) -> None:
    watched.region.authenticator.recheck()
    watched.region.state_authority(ZONE)
    assert watched.region.refusal(watched.node()) == "CERTIFICATE_ISSUER_UNKNOWN"
    reasons = await asyncio.wait_for(asyncio.gather(*calls), 60)
    assert set(reasons) == {"CERTIFICATE_ISSUER_UNKNOWN"}


async def test_revoking_a_reissued_ca_aborts_rpcs_started_under_its_predecessor(
    watched: Watched, calls: list[asyncio.Task[str]]
) -> None:
    watched.revoke("region-a", fingerprint=reissue_zone_ca(watched))
    reasons = await asyncio.wait_for(asyncio.gather(*calls), 60)
    assert set(reasons) == {"CERTIFICATE_REVOKED"}


async def test_rpcs_that_finish_during_a_recheck_are_skipped(watched: Watched, calls: list[asyncio.Task[str]]) -> None:
    check = Mock()
    watched.region.authenticator.checks.append(check)
    for call in calls:
        call.cancel()
    watched.region.authenticator.recheck()
    await asyncio.wait(calls)
    assert check.call_count == SLICE_SIZE


async def test_new_ca_of_another_domain_rechecks_no_calls(watched: Watched, calls: list[asyncio.Task[str]]) -> None:
    check = Mock()
    watched.region.authenticator.checks.append(check)
    controller_below(watched.region.controller, "sibling-control", "sibling")
    watched.region.state_authority("sibling")
    check.assert_not_called()


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=20)
@given(st.lists(st.tuples(st.sampled_from([ZONE, "sibling"]), st.booleans()), max_size=6))
def test_cached_identities_match_a_full_verification_after_ca_changes(
    certificate_tree: CertificateTree, changes: list[tuple[str, bool]]
) -> None:
    watched = Watched(certificate_tree)
    region = watched.region
    controller_below(region.controller, "sibling-control", "sibling")
    clients = [watched.node(), leaf(region, "region-a")]

    def authenticate(authenticator: CertificateAuthenticator, client: Credentials) -> object:
        try:
            return authenticator.authenticate(SecuredCall(client))
        except ClientRejected as rejection:
            return rejection.reason

    for domain, is_reissued in changes:
        if is_reissued:
            reissue_zone_ca(watched)
        else:
            region.state_authority(domain)
        cached = region.authenticator
        fresh = CertificateAuthenticator(cached.credentials, region.controller.state, cached.now)
        for client in clients:
            assert authenticate(cached, client) == authenticate(fresh, client)
