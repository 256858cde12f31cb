"""Tests mTLS client authentication against the trusted CAs, including during long-running RPCs."""

import asyncio
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import grpc
import pytest

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import check_client, get_current_client, identity_scope, uses_tls
from controller.rpc.calls import get_caller
from federation.state.retirement import retirement_key
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.v1 import authority_pb2
from tests.support.builders.certificates import CertificateTree, create_child_ca
from tests.support.fakes.memory_controller import child_controller
from tests.unit.controller.auth.secured_calls import Region, TlsCallContext, issue_leaf


@pytest.fixture
def region(certificate_tree: CertificateTree) -> Region:
    return Region(certificate_tree)


def test_clients_of_local_and_ancestor_domains_are_authenticated(region: Region) -> None:
    for domain in ("region-a", "global"):
        client = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, domain)))
        assert (client.identity.domain, client.identity.principal) == (domain, "user:alice")


def test_successors_of_local_and_ancestor_cas_are_also_trusted(region: Region) -> None:
    """The parent's records decide, both before and after the local chain changes, until they omit the CA."""
    tree, now = region.tree, region.now
    old = {domain: tree.authorities[domain] for domain in ("global", "region-a")}
    new = {"global": create_child_ca(tree.root, "global", now)}
    new["region-a"] = create_child_ca(new["global"], "region-a", now)

    def known() -> list[bool]:
        """Returns which clients are accepted, for each domain's old and new CA."""
        found = []
        for domain in old:
            for authority in (old[domain], new[domain]):
                shown = tree.leaf(domain, Kind.USER, "alice", authority=authority).read()
                try:
                    found.append(bool(region.authenticator.authenticate(TlsCallContext(shown))))
                except ClientRejected as rejection:
                    found.append(rejection.reason != "CERTIFICATE_ISSUER_UNKNOWN")
        return found

    def state(*authorities: Mapping[str, IssuingCa]) -> None:
        for domain in old:
            stated = [authority[domain].certificate for authority in authorities]
            region.publish_ca(domain, *stated, by=region.root)
        region.controller.receive_from(region.root)
        region.authenticator.recheck()

    assert known() == [True, False, True, False]
    state(new, old)
    assert known() == [True, True, True, True]
    tree.leaf(
        "region-a",
        Kind.CONTROLLER,
        "region-a-control",
        authority=new["region-a"],
        into=region.held.files.certificate.parent,
    )
    assert region.held.reload()
    region.authenticator.recheck()
    assert known() == [True, True, True, True]
    state(new)
    assert known() == [False, True, False, True]


def test_child_domain_clients_are_authenticated_once_their_ca_is_published(region: Region) -> None:
    zone = region.tree.authorities["edge-zone-a1"]
    node = issue_leaf(region, "edge-zone-a1", Kind.NODE, "n1")
    assert region.rejection_reason(node) == "CERTIFICATE_ISSUER_UNKNOWN"
    child_controller(region.controller, "edge-zone-a1-control", "edge-zone-a1")
    region.publish_ca("edge-zone-a1", zone.certificate)
    assert region.authenticator.authenticate(TlsCallContext(node)).identity.name == "n1"
    region.publish_ca("edge-zone-a1")
    assert region.rejection_reason(node) == "CERTIFICATE_ISSUER_UNKNOWN"


def test_certificates_of_a_retired_domain_are_rejected(region: Region) -> None:
    child_controller(region.controller, "edge-zone-a1-control", "edge-zone-a1")
    region.publish_ca("edge-zone-a1", region.tree.authorities["edge-zone-a1"].certificate)
    node = issue_leaf(region, "edge-zone-a1", Kind.NODE, "n1")
    assert region.authenticator.authenticate(TlsCallContext(node))
    retirement = authority_pb2.Retirement(domain="edge-zone-a1")
    key = retirement_key(retirement.domain)
    region.controller.submit(lambda proposal: proposal.write(*key, retirement, principal="user:a"))
    assert region.rejection_reason(node) == "DOMAIN_RETIRED"
    namesake = create_child_ca(region.tree.authorities["region-a"], "edge-zone-a1", region.now)
    newcomer = region.tree.leaf("edge-zone-a1", Kind.CONTROLLER, "new", authority=namesake).read()
    assert region.rejection_reason(newcomer) == "DOMAIN_RETIRED"


def test_ca_cannot_impersonate_another_domain(region: Region) -> None:
    """Zone a1's compromised CA issues a CA that claims to be zone a2's. TLS alone would accept it."""
    zone = region.tree.authorities["edge-zone-a1"]
    child_controller(region.controller, "edge-zone-a1-control", "edge-zone-a1")
    child_controller(region.controller, "edge-zone-a2-control", "edge-zone-a2")
    region.publish_ca("edge-zone-a1", zone.certificate)
    region.publish_ca("edge-zone-a2", region.tree.authorities["edge-zone-a2"].certificate)
    false = create_child_ca(zone, "edge-zone-a2", region.now)
    files = region.tree.leaf("edge-zone-a2", Kind.NODE, "n1", authority=false)
    assert files.read().verify(region.now)
    assert region.rejection_reason(files.read()) == "CERTIFICATE_ISSUER_UNKNOWN"


def test_validity_is_checked_against_the_injected_clock(region: Region) -> None:
    presented = issue_leaf(region, "region-a", lifetime=timedelta(hours=1))
    assert region.authenticator.authenticate(TlsCallContext(presented))
    region.now += timedelta(hours=2)
    assert region.rejection_reason(presented) == "CERTIFICATE_EXPIRED"
    region.now -= timedelta(days=30)
    assert region.rejection_reason(presented) == "CERTIFICATE_NOT_YET_VALID"


def test_client_without_certificate_is_rejected(region: Region) -> None:
    assert region.rejection_reason(None) == "CERTIFICATE_MISSING"


async def test_running_rpc_is_aborted_when_its_certificate_expires(region: Region) -> None:
    client = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, "region-a")))
    region.now = client.not_after - timedelta(seconds=0.05)
    with pytest.raises(ClientRejected) as exc_info:
        async with region.authenticator.track(client):
            await asyncio.Event().wait()
    assert exc_info.value.reason == "CERTIFICATE_EXPIRED"


async def test_running_rpc_is_aborted_when_its_ca_is_withdrawn(region: Region) -> None:
    child_controller(region.controller, "edge-zone-a1-control", "edge-zone-a1")
    region.publish_ca("edge-zone-a1", region.tree.authorities["edge-zone-a1"].certificate)
    zone = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, "edge-zone-a1", Kind.NODE, "n1")))
    own = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, "region-a")))
    with pytest.raises(ClientRejected) as exc_info:  # noqa: PT012 what happens meanwhile ends it
        async with region.authenticator.track(own), region.authenticator.track(zone):
            region.publish_ca("edge-zone-a1")
            await asyncio.Event().wait()
    assert exc_info.value.reason == "CERTIFICATE_ISSUER_UNKNOWN"


async def test_running_rpc_is_aborted_when_an_additional_check_fails(region: Region) -> None:
    client = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, "region-a")))
    refused_names: set[str] = set()

    def check(found: Any) -> None:
        if found.identity.name in refused_names:
            raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, "WITHDRAWN", "made up here")

    region.authenticator.checks.append(check)
    with pytest.raises(ClientRejected, match="made up here"):  # noqa: PT012 as above
        async with region.authenticator.track(client):
            refused_names.add("alice")
            region.authenticator.recheck()
            await asyncio.Event().wait()


async def test_unrelated_timeout_in_a_tracked_rpc_propagates_unchanged(region: Region) -> None:
    client = region.authenticator.authenticate(TlsCallContext(issue_leaf(region, "region-a")))
    with pytest.raises(TimeoutError):
        async with region.authenticator.track(client), asyncio.timeout(0):
            await asyncio.Event().wait()


def test_caller_identity_comes_from_the_certificate_and_ignores_metadata(region: Region) -> None:
    call: Any = TlsCallContext(issue_leaf(region, "region-a"))
    assert uses_tls(call)
    with identity_scope(region.authenticator.authenticate(call)):
        caller = get_caller(call)
    assert (caller.principal, caller.issued_by) == ("user:alice", "region-a")
    assert get_current_client() is None
    assert get_caller(call).principal == "user:anonymous", "unjudged, and still not user:admin"


def test_claimed_name_must_match_the_certificate(region: Region) -> None:
    check_client(Kind.RELAY, "r1", "region-a")
    presented = issue_leaf(region, "region-a", Kind.RELAY, "r1")
    with identity_scope(region.authenticator.authenticate(TlsCallContext(presented))):
        check_client(Kind.RELAY, "r1", "region-a")
        for claim in ((Kind.RELAY, "r2", "region-a"), (Kind.NODE, "r1", "region-a"), (Kind.RELAY, "r1", "region-b")):
            with pytest.raises(ClientRejected) as exc_info:
                check_client(*claim)
            assert exc_info.value.reason == "IDENTITY_MISMATCH"


# Certificates that are sent in requests rather than in the TLS handshake.


def rejection_reason(region: Region, presented: Credentials, within: timedelta = timedelta(0)) -> str:
    with pytest.raises(ClientRejected) as exc_info:
        region.authenticator.authenticate_der(to_der(presented.leaf), within)
    return exc_info.value.reason


def test_renewals_do_not_accumulate_in_the_cache(region: Region) -> None:
    for hours in range(1, 9):
        node = issue_leaf(region, "region-a", Kind.NODE, "n1", lifetime=timedelta(hours=hours))
        client = region.authenticator.authenticate(TlsCallContext(node))
        region.now = client.not_after + timedelta(seconds=1)
    assert len(region.authenticator._identity_cache) <= 2  # noqa: SLF001


def test_expired_certificate_is_accepted_within_the_grace_period(region: Region) -> None:
    node = issue_leaf(region, "region-a", Kind.NODE, "n1", lifetime=timedelta(hours=1))
    assert region.authenticator.authenticate_der(to_der(node.leaf)).identity.name == "n1"
    region.now += timedelta(days=30)
    assert rejection_reason(region, node) == "CERTIFICATE_EXPIRED"
    assert rejection_reason(region, node, timedelta(days=29)) == "CERTIFICATE_EXPIRED"
    assert region.authenticator.authenticate_der(to_der(node.leaf), timedelta(days=31)).identity.name == "n1"


def test_future_dated_certificate_is_accepted_within_the_grace_period(region: Region) -> None:
    node = issue_leaf(region, "region-a", Kind.NODE, "n1")
    region.now -= timedelta(days=6)
    assert rejection_reason(region, node) == "CERTIFICATE_NOT_YET_VALID"
    assert rejection_reason(region, node, timedelta(days=5)) == "CERTIFICATE_NOT_YET_VALID"
    assert region.authenticator.authenticate_der(to_der(node.leaf), timedelta(days=7)).identity.name == "n1"


def test_expired_certificate_still_requires_a_trusted_ca(region: Region) -> None:
    sibling = region.tree.authorities["region-b"]
    false = create_child_ca(sibling, "region-a", region.now)
    files = region.tree.leaf("region-a", Kind.NODE, "n1", authority=false, lifetime=timedelta(hours=1))
    region.now += timedelta(days=1)
    assert rejection_reason(region, files.read(), timedelta(days=2)) == "CERTIFICATE_ISSUER_UNKNOWN"


def test_additional_checks_apply_to_certificates_sent_in_requests(region: Region) -> None:
    """For example, a revocation must also block renewals."""

    def refuse(client: Any) -> None:
        raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, "REVOKED", client.fingerprint)

    node = issue_leaf(region, "region-a", Kind.NODE, "n1")
    region.authenticator.checks.append(refuse)
    assert rejection_reason(region, node) == "REVOKED"
