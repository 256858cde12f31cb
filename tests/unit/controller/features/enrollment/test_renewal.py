"""Tests certificate renewal over TLS: authorization, timing and installation."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.enrollment.renewal import RenewalService
from controller.rpc.calls import as_rejection
from controller.scheduling import polling
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import CERTIFICATE_AUTHORITY
from souverix.agent.v1 import renewal_pb2
from souverix.internal.v1 import records_pb2
from souverix.node.link import renewing
from souverix.node.link.certificates import load_agent_certificate
from souverix.node.link.renewing import Renewer
from souverix.trust.ca import new_csr
from souverix.trust.certificates import fingerprint, to_der
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles, read_ca, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from souverix.trust.renewal import sign
from souverix.v1 import domain_pb2, revocation_pb2
from tests.support.builders.certificates import create_child_ca
from tests.support.clock import Clock
from tests.unit.controller.enrollment_harness import (
    DOMAIN,
    EnrollmentHarness,
    create_enrollment_files,
    serve_enrollment,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.channels import open_channel, served_certificate
from tools.lab.stubs import Stub
from tools.lab.waiting import until, wait_until

DAY = timedelta(days=1)


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[EnrollmentHarness]:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as running:
        yield running


def leaf(zone: EnrollmentHarness, name: str, age: timedelta, kind: Kind = Kind.NODE) -> Path:
    """Returns a directory with a one-day certificate of the given age."""
    return zone.federation.certificates.issue(DOMAIN, kind, name, at=utc_now() - age, lifetime=DAY)


def read(directory: Path) -> Credentials:
    return TrustFiles.in_directory(directory).read()


async def request_renewal(
    zone: EnrollmentHarness, by: Credentials | None, of: Credentials, signer: Any = None
) -> renewal_pb2.RenewCertificateResponse:
    """Sends one renewal request for a certificate, authenticated with a possibly different one."""
    tls = zone.federation.client_tls(DOMAIN)
    assert tls is not None
    shown = ClientTls.from_credentials(by, tls.server_name) if by is not None else tls
    request = new_csr(new_tls_key())
    async with open_channel(zone.federation.address(DOMAIN), (), shown) as channel:
        reply: renewal_pb2.RenewCertificateResponse = await Stub(channel).RenewCertificate(
            renewal_pb2.RenewCertificateRequest(
                certificate=to_der(of.leaf), request=request, signature=sign(signer or of.key, b"", request)
            ),
            timeout=20,
        )
    return reply


def renewer(zone: EnrollmentHarness, directory: Path, name: str, *enrollment: str) -> Renewer:
    certificate = load_agent_certificate(TrustFiles.in_directory(directory), name, [Kind.NODE])
    address = zone.federation.address(DOMAIN)
    return Renewer(certificate, certificate.agent_tls, [address], enrollment, lambda: 0.0)


async def test_machine_renews_only_after_two_thirds_of_the_lifetime(
    zone: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewing, "POLL_S", 0.05)
    young, due = leaf(zone, "young", DAY / 2), leaf(zone, "due", DAY * 0.7)
    before = {name: fingerprint(read(at).leaf) for name, at in (("young", young), ("due", due))}
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(renewer(zone, young, "young").run(stop))
        tasks.create_task(renewer(zone, due, "due").run(stop))
        await until(lambda: fingerprint(read(due).leaf) != before["due"], "the renewal")
        await Clock.running().advance(seconds=1)
        stop.set()
    assert fingerprint(read(young).leaf) == before["young"]
    renewed = read(due)
    assert renewed.verify(utc_now()).identity.name == "due"
    (record,) = zone.audited("certificate.renewed")
    assert (record.principal, record.details["replaces"]) == ("node:due", before["due"])
    assert record.details["fingerprint"] == fingerprint(renewed.leaf)


async def test_revoking_a_stolen_certificate_also_revokes_its_renewals(zone: EnrollmentHarness) -> None:
    directory = leaf(zone, "edge-7", DAY * 0.7)
    stolen = read(directory)
    assert await renewer(zone, directory, "edge-7").renew()
    taken = read(directory)
    revocation = await zone.stub.RevokeCertificate(
        revocation_pb2.RevokeCertificateRequest(fingerprint=fingerprint(stolen.leaf), reason="stolen")
    )
    assert revocation.revocation.spec.principal == "", "it was not issued here"
    error = await expect_rpc_error(request_renewal(zone, taken, taken))
    assert error.info.reason == "CERTIFICATE_REVOKED"
    assert "was renewed from a certificate that was revoked" in error.message
    # For a locally issued certificate, the fingerprint alone identifies the owner.
    spec = (
        await zone.stub.RevokeCertificate(
            revocation_pb2.RevokeCertificateRequest(fingerprint=fingerprint(taken.leaf), reason="stolen")
        )
    ).revocation.spec
    assert spec.principal == "node:edge-7"
    listed = await zone.stub.ListRevocations(revocation_pb2.ListRevocationsRequest(principal="node:edge-7"))
    assert [revocation.spec.certificates.fingerprint for revocation in listed.revocations] == [fingerprint(taken.leaf)]


async def test_machine_automatically_recovers_an_expired_certificate(zone: EnrollmentHarness) -> None:
    directory = leaf(zone, "edge-7", DAY * 3)
    assert not await renewer(zone, directory, "edge-7").renew()
    assert await renewer(zone, directory, "edge-7", zone.address).renew()
    read(directory).verify(utc_now())


async def test_machine_automatically_recovers_a_future_dated_certificate(
    zone: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens after a whole site's clocks were temporarily ahead."""
    monkeypatch.setattr(renewing, "POLL_S", 0.05)
    directory, stop = leaf(zone, "edge-7", -6 * DAY), asyncio.Event()
    made_ahead = read(directory).leaf
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(renewer(zone, directory, "edge-7", zone.address).run(stop))
        await until(lambda: read(directory).leaf != made_ahead, "the recovery")
        stop.set()
    read(directory).verify(utc_now())


async def renewed_by(zone: EnrollmentHarness) -> Credentials:
    """Waits until the controller uses a certificate in its key store, and returns it."""
    used, stored = zone.replica.credentials, zone.replica.keys.store.tls_files
    assert used is not None
    await until(lambda: used.files.certificate == stored.certificate, "the renewal of its own")
    return used.current


async def test_controller_renews_its_future_dated_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.1)
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as zone:
        certificates, ahead = zone.federation.certificates, utc_now() + 6 * DAY
        own = certificates.issue(DOMAIN, Kind.CONTROLLER, "global-control", at=ahead, lifetime=7 * DAY)
        made_ahead = read(own).leaf
        (await renewed_by(zone)).verify(utc_now())
        assert read(own).leaf == made_ahead


async def test_only_a_relay_can_forward_another_machines_renewal(zone: EnrollmentHarness) -> None:
    due, other = read(leaf(zone, "edge-7", DAY * 0.7)), read(leaf(zone, "edge-8", DAY * 0.7))
    relay = read(leaf(zone, "relay-1", DAY / 2, Kind.RELAY))
    error = await expect_rpc_error(request_renewal(zone, other, due))
    assert (error.code, error.info.reason) == (grpc.StatusCode.PERMISSION_DENIED, "IDENTITY_MISMATCH")
    assert "node:edge-8 is not allowed to renew the certificate of node:edge-7" in error.message
    error = await expect_rpc_error(request_renewal(zone, relay, due, signer=relay.key))
    assert error.info.reason == "RENEWAL_PROOF_INVALID"
    error = await expect_rpc_error(request_renewal(zone, None, due))
    assert error.info.reason == "ACCESS_DENIED"
    assert (await request_renewal(zone, relay, due)).issued.certificates
    assert (await request_renewal(zone, due, due)).issued.certificates


async def test_missing_ca_is_not_audited_as_a_rejection() -> None:
    service = RenewalService(DOMAIN, None, None, None)
    with pytest.raises(ServiceError, match="has no CA") as exc_info:
        await service.renew_certificate(renewal_pb2.RenewCertificateRequest(), Caller("node:n1", "here"))
    assert exc_info.value.reason == "CA_UNAVAILABLE"
    assert as_rejection(exc_info.value) is None


async def test_child_domain_client_cannot_get_a_parent_domain_certificate(
    zone: EnrollmentHarness, tmp_path: Path
) -> None:
    """Otherwise, the holder of a child domain's CA could impersonate nodes of every other domain."""
    now = utc_now()
    above = read_ca(zone.federation.certificates.authority(DOMAIN), None, now)
    below = create_child_ca(above, "region-a", now)
    tls = zone.federation.client_tls(DOMAIN)
    assert tls is not None
    async with open_channel(zone.federation.address(DOMAIN), (), tls) as channel:
        creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
        creation.spec.parent = DOMAIN
        await Stub(channel).CreateDomain(creation)
    known = records_pb2.CertificateAuthority(domain="region-a", certificates=[to_der(below.certificate)])
    await zone.replica.journal().submit(
        lambda p: p.write("region-a", "domains/region-a", CERTIFICATE_AUTHORITY, known, principal="user:test")
    )
    key = new_tls_key()
    issued = below.issue(key.public_key(), Kind.NODE, "n1", now)
    write_identity(tmp_path, to_pem(key), (issued, *below.intermediates))
    write_roots(tmp_path, below.certificates[-1:])
    old = read(tmp_path)
    error = await expect_rpc_error(request_renewal(zone, old, old))
    assert error.info.reason == "RENEWAL_WRONG_DOMAIN", error.message
    assert not zone.audited("certificate.renewed")


async def test_concurrent_renewals_cannot_bypass_the_rate_limit(zone: EnrollmentHarness) -> None:
    due = read(leaf(zone, "due", DAY * 0.7))
    answers = await asyncio.gather(*(request_renewal(zone, due, due) for _ in range(12)), return_exceptions=True)
    assert sum(not isinstance(answer, BaseException) for answer in answers) == 6
    assert len(zone.audited("certificate.renewed")) == 6


async def test_renewals_are_rate_limited(zone: EnrollmentHarness) -> None:
    young = read(leaf(zone, "young", DAY / 10))
    assert (await expect_rpc_error(request_renewal(zone, young, young))).info.reason == "RENEWAL_TOO_EARLY"
    due = read(leaf(zone, "due", DAY * 0.7))
    for _ in range(6):
        await request_renewal(zone, due, due)
    assert (await expect_rpc_error(request_renewal(zone, due, due))).info.reason == "RENEWAL_TOO_EARLY"


async def test_controller_renews_its_own_certificate_and_follows_a_replaced_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.1)
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as zone:
        certificates = zone.federation.certificates
        address = zone.federation.address(DOMAIN)
        own = certificates.issue(
            DOMAIN, Kind.CONTROLLER, "global-control", at=utc_now() - DAY, lifetime=DAY + timedelta(minutes=5)
        )
        old = fingerprint(read(own).leaf)
        new = (await renewed_by(zone)).leaf

        def is_shown() -> bool:
            return fingerprint(served_certificate(address)) == fingerprint(new)

        await asyncio.to_thread(wait_until, is_shown, "the renewed one shown")
        assert new.not_valid_after_utc > utc_now() + DAY
        assert fingerprint(read(own).leaf) == old


@pytest.mark.parametrize(
    ("age_h", "pause_h", "is_renewed", "allowed_h"),
    [(1, 6, False, 6), (1, 168, False, 15), (12, 2, False, 2), (12, 6, True, 6), (12, 168, True, 16)],
)
async def test_scheduled_machine_renews_before_going_offline_or_reconnects_before_expiry(
    zone: EnrollmentHarness, age_h: int, pause_h: int, is_renewed: bool, allowed_h: int
) -> None:
    directory = leaf(zone, "buoy", DAY * age_h / 24)
    before = fingerprint(read(directory).leaf)
    pause_s = await renewer(zone, directory, "buoy").prepare_pause(pause_h * 3600.0)
    assert (fingerprint(read(directory).leaf) != before) == is_renewed
    assert round(pause_s / 3600) == allowed_h
