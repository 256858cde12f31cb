"""The renewer replaces a user's certificate at a real controller, over TLS."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest

from controller.scheduling.steady_clock import utc_now
from souverix.client import ApiError, Client, Context
from souverix.client.client import create_renewer
from souverix.client.contexts import SCHEDULE_FILE
from souverix.trust.ca import issue_time, new_csr
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials, TrustFiles, read_ca, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from souverix.trust.renewal import sign
from souverix.v1 import access_pb2, enrollment_pb2, options_pb2, revocation_pb2
from tests.unit.controller.enrollment_harness import (
    DOMAIN,
    EnrollmentHarness,
    create_enrollment_files,
    serve_enrollment,
)

LIFE = timedelta(days=2)


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[EnrollmentHarness]:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as running:
        spec = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_VIEWER, members=["user:alice"])
        await running.stub.CreateRoleBinding(
            access_pb2.CreateRoleBindingRequest(domain=DOMAIN, binding_id="alice", spec=spec)
        )
        yield running


class Person:
    """A user whose certificate has used the fraction `age` of its lifetime."""

    def __init__(self, zone: EnrollmentHarness, age: float, name: str = "alice") -> None:
        self.directory = zone.federation.directory / f"{name}-{age}"
        self.directory.mkdir()
        now, key = utc_now(), new_tls_key()
        authority = read_ca(zone.federation.certificates.authority(DOMAIN), None, now)
        leaf = authority.issue(key.public_key(), Kind.USER, name, now - LIFE * age, lifetime=LIFE)
        write_roots(self.directory, authority.certificates[-1:])
        write_identity(self.directory, to_pem(key), (leaf, *authority.intermediates))
        self.first = self.credentials
        self.context = Context(server=zone.federation.address(DOMAIN), tls=str(self.directory), auto_renew=False)
        self.notes: list[str] = []

    @property
    def credentials(self) -> Credentials:
        return TrustFiles.in_directory(self.directory).read()

    async def runs(self) -> None:
        await asyncio.to_thread(create_renewer(self.context).renew_if_due, self.notes.append)

    def whoami(self) -> str:
        with Client(self.context) as client:
            return client.call(access_pb2.WhoAmIRequest()).principal


async def test_concurrent_invocations_renew_once_with_a_new_key_and_the_same_lifetime(zone: EnrollmentHarness) -> None:
    alice = Person(zone, 0.5)
    await asyncio.gather(*(alice.runs() for _ in range(4)))

    old, new = alice.first.leaf, alice.credentials.leaf
    assert new.public_key() != old.public_key()
    assert new.not_valid_after_utc - issue_time(new) == LIFE
    [record] = zone.audited("certificate.renewed")
    assert (record.principal, record.details["fingerprint"]) == ("user:alice", fingerprint(new))
    assert await asyncio.to_thread(alice.whoami) == "user:alice"
    assert not alice.notes


async def test_recently_issued_certificate_is_not_renewed(zone: EnrollmentHarness) -> None:
    alice = Person(zone, 0.01)
    await alice.runs()
    assert alice.credentials == alice.first
    with pytest.raises(ApiError) as exc_info:
        await asyncio.to_thread(create_renewer(alice.context).renew)
    assert exc_info.value.reason == "RENEWAL_TOO_EARLY"


async def test_renewal_without_a_role_warns_once_and_is_not_retried_immediately(zone: EnrollmentHarness) -> None:
    bob = Person(zone, 0.7, "bob")
    await bob.runs()
    await bob.runs()
    assert bob.credentials == bob.first
    [note] = bob.notes
    assert "renewal failed" in note
    assert "no role" in note


async def test_revocation_blocks_renewal_and_covers_the_renewed_certificate(zone: EnrollmentHarness) -> None:
    alice = Person(zone, 0.5)
    await alice.runs()
    await zone.stub.RevokeCertificate(
        revocation_pb2.RevokeCertificateRequest(fingerprint=fingerprint(alice.first.leaf), reason="stolen")
    )
    with pytest.raises(ApiError) as exc_info:
        await asyncio.to_thread(create_renewer(alice.context).renew)
    assert exc_info.value.reason == "CERTIFICATE_REVOKED"


async def test_renewal_requires_the_certificates_key(zone: EnrollmentHarness) -> None:
    alice, key = Person(zone, 0.5), new_tls_key()
    request = new_csr(key)
    call = enrollment_pb2.RenewUserCertificateRequest(request=request, signature=sign(key, b"", request))

    def send() -> None:
        with Client(alice.context) as client:
            client.call(call)

    with pytest.raises(ApiError) as exc_info:
        await asyncio.to_thread(send)
    assert exc_info.value.reason == "RENEWAL_PROOF_INVALID"


async def test_unwritable_directory_is_reported_before_expiry(zone: EnrollmentHarness) -> None:
    early, late = Person(zone, 0.4), Person(zone, 0.7)
    for person in (early, late):
        (person.directory / SCHEDULE_FILE).mkdir()  # Modes do not stop root.
        await person.runs()
    assert not early.notes
    assert "cannot write to" in late.notes[0]
    assert not zone.audited("certificate.renewed")


async def test_expired_certificate_prints_recovery_instructions(zone: EnrollmentHarness) -> None:
    alice = Person(zone, 1.0)
    await alice.runs()
    assert "create token --user alice" in alice.notes[0]
    assert alice.credentials == alice.first
