"""Tests enrollment and certificate recovery over TLS for machines without a valid certificate."""

import asyncio
import random
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features.enrollment.attempts import AttemptLimiter
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ENROLLMENT
from federation.events.identifiers import Key
from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRejected
from souverix.join.listener import IssuedChain, PinnedRoots, VerifiedController, call_controller
from souverix.node.link.joining import PendingApproval, enroll, recover
from souverix.trust.ca import new_csr
from souverix.trust.certificates import certificate_identity, check_time, fingerprint, to_der
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles, read_ca
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.renewal import sign
from souverix.v1 import controller_pb2, enrollment_pb2, revocation_pb2
from tests.support.clock import Clock
from tests.unit.controller.enrollment_harness import (
    DOMAIN,
    RELAY,
    EnrollmentHarness,
    create_enrollment_files,
    serve_enrollment,
    store_credentials,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.channels import open_channel
from tools.lab.stubs import Stub
from tools.lab.waiting import until


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[EnrollmentHarness]:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as running:
        yield running


async def error_code_and_reason(call: Any) -> tuple[grpc.StatusCode, str]:
    error = await expect_rpc_error(call)
    return error.code, error.info.reason


async def test_token_is_valid_for_one_certificate(zone: EnrollmentHarness, tmp_path: Path) -> None:
    token, key = await zone.token(node="edge-7"), new_tls_key()
    issued = await enroll([zone.address], zone.pinned, token, "edge-7", key)

    assert isinstance(issued, IssuedChain)
    assert str(certificate_identity(issued.certificates[0])).endswith("/global/node/edge-7")
    directory = store_credentials(tmp_path / "edge-7", key, issued)
    TrustFiles.in_directory(directory).read().verify(utc_now())

    again = await enroll([zone.address], zone.pinned, token, "edge-7", key)
    assert isinstance(again, IssuedChain)
    assert again.certificates == issued.certificates
    code = await error_code_and_reason(zone.enroll(token, "edge-7", new_tls_key()))
    assert code == (grpc.StatusCode.PERMISSION_DENIED, "JOIN_TOKEN_USED")
    (record,) = zone.audited("certificate.enrolled")
    assert record.details["fingerprint"] == fingerprint(issued.certificates[0])
    assert record.principal == f"token:{token.split('.')[1]}"


async def test_machine_with_a_future_dated_certificate_can_reuse_its_token(zone: EnrollmentHarness) -> None:
    token, key = await zone.token(node="edge-7"), new_tls_key()
    assert isinstance(await enroll([zone.address], zone.pinned, token, "edge-7", key), IssuedChain)
    now = utc_now()
    authority = read_ca(zone.federation.certificates.authority(DOMAIN), None, now)
    ahead = authority.issue(key.public_key(), Kind.NODE, "edge-7", now + timedelta(days=6))
    at = Key(DOMAIN, "enrollments/edge-7", ENROLLMENT)
    record = at.require(zone.replica.state)
    record.certificate = to_der(ahead)
    await zone.replica.journal().submit(lambda p: p.write(*at, record, principal="user:test"))

    again = await enroll([zone.address], zone.pinned, token, "edge-7", key)
    assert isinstance(again, IssuedChain)
    check_time(again.certificates[0], now)


async def test_each_invalid_attempt_has_a_distinct_reason_and_is_audited(zone: EnrollmentHarness) -> None:
    token, key = await zone.token(node="edge-7"), new_tls_key()
    domain, token_id, secret = token.split(".")
    good = new_csr(key)
    damaged = good[:-4] + bytes(4)
    attempts = {
        "JOIN_TOKEN_UNKNOWN": (f"{domain}.{token_id}.{'0' * 64}", "edge-7", good),
        "JOIN_TOKEN_WRONG_DOMAIN": (f"elsewhere.{token_id}.{secret}", "edge-7", good),
        "ENROLLMENT_NODE_MISMATCH": (token, "edge-8", good),
        "INVALID_ARGUMENT": (token, "Edge 7", good),
        "CERTIFICATE_MALFORMED": (token, "edge-7", b"no request"),
        "CERTIFICATE_KEY_UNSUPPORTED": (token, "edge-7", damaged),
        "CERTIFICATE_TOO_LARGE": (token, "edge-7", bytes(20_000)),
    }
    for reason, (shown, node, request) in attempts.items():
        call = zone.join.Enroll(join_pb2.EnrollRequest(token=shown, node=node, request=request))
        error = await expect_rpc_error(call)
        assert error.info.reason == reason, error.message
        assert secret not in error.message
    await until(lambda: set(attempts) <= set(zone.audited_rejections()), "every refusal in the audit log")
    assert (await zone.enroll(token, "edge-7", key)).HasField("issued")


async def test_expired_or_revoked_token_is_rejected(zone: EnrollmentHarness) -> None:
    soon = enrollment_pb2.JoinTokenSpec().expire_time
    soon.FromDatetime(utc_now() + timedelta(seconds=0.3))
    short = await zone.token(expire_time=soon)
    await Clock.running().advance(seconds=0.4)
    reason = await error_code_and_reason(zone.enroll(short, "edge-7", new_tls_key()))
    assert reason == (grpc.StatusCode.PERMISSION_DENIED, "JOIN_TOKEN_EXPIRED")
    back = await zone.token()
    name = f"domains/{DOMAIN}/join-tokens/{back.split('.')[1]}"
    reply = await zone.stub.RevokeJoinToken(enrollment_pb2.RevokeJoinTokenRequest(name=name))
    assert reply.token.state == enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
    reason = await error_code_and_reason(zone.enroll(back, "edge-7", new_tls_key()))
    assert reason == (grpc.StatusCode.PERMISSION_DENIED, "JOIN_TOKEN_REVOKED")
    listed = await zone.stub.ListJoinTokens(enrollment_pb2.ListJoinTokensRequest(states=["JOIN_TOKEN_STATE_OPEN"]))
    assert not listed.tokens


async def test_only_one_concurrent_use_of_a_token_succeeds(zone: EnrollmentHarness) -> None:
    token = await zone.token()
    outcomes = await asyncio.gather(
        *(zone.enroll(token, f"edge-{n}", new_tls_key()) for n in range(8)), return_exceptions=True
    )
    let_in = [outcome for outcome in outcomes if not isinstance(outcome, BaseException)]
    assert len(let_in) == 1
    assert len(zone.audited("certificate.enrolled")) == 1


async def test_token_usage_survives_failover(tmp_path: Path) -> None:
    federation, key = create_enrollment_files(tmp_path / "federation"), new_tls_key()
    async with serve_enrollment(federation) as first:
        used, left = await first.token(), await first.token()
        issued = await first.enroll(used, "edge-7", key)
    async with serve_enrollment(federation) as second:
        assert await second.enroll(used, "edge-7", key) == issued
        reason = await error_code_and_reason(second.enroll(used, "edge-8", new_tls_key()))
        assert reason == (grpc.StatusCode.PERMISSION_DENIED, "JOIN_TOKEN_USED")
        assert (await second.enroll(left, "edge-8", new_tls_key())).HasField("issued")


async def test_unbound_token_cannot_claim_an_existing_node(zone: EnrollmentHarness) -> None:
    first = await zone.token()
    assert (await zone.enroll(first, "edge-7", new_tls_key())).HasField("issued")
    second = await zone.token()
    reason = await error_code_and_reason(zone.enroll(second, "edge-7", new_tls_key()))
    assert reason == (grpc.StatusCode.PERMISSION_DENIED, "ENROLLMENT_NAME_TAKEN")
    bound = await zone.token(node="edge-7")
    assert (await zone.enroll(bound, "edge-7", new_tls_key())).HasField("issued")


async def test_pending_enrollment_waits_for_user_approval(zone: EnrollmentHarness) -> None:
    token, key = await zone.token(kind=RELAY, needs_approval=True), new_tls_key()
    assert isinstance(await enroll([zone.address], zone.pinned, token, "relay-7", key), PendingApproval)
    assert isinstance(await enroll([zone.address], zone.pinned, token, "relay-7", key), PendingApproval)
    (record,) = zone.audited("enrollment.requested")
    assert record.principal == f"token:{token.split('.')[1]}"
    assert record.resource == f"domains/{DOMAIN}/enrollments/relay-7"
    listed = await zone.stub.ListEnrollments(enrollment_pb2.ListEnrollmentsRequest(stages=["ENROLLMENT_STAGE_PENDING"]))
    (waiting,) = listed.enrollments
    assert (waiting.node, waiting.stage) == ("relay-7", enrollment_pb2.ENROLLMENT_STAGE_PENDING)
    approval = enrollment_pb2.ApproveEnrollmentRequest(name=waiting.name, etag=waiting.etag, reason="mine")
    approved = (await zone.stub.ApproveEnrollment(approval)).enrollment
    assert (approved.decide_principal, approved.reason) == ("user:operator", "mine")
    issued = await enroll([zone.address], zone.pinned, token, "relay-7", key)
    assert isinstance(issued, IssuedChain)
    assert certificate_identity(issued.certificates[0]).kind is Kind.RELAY
    error = await expect_rpc_error(zone.stub.ApproveEnrollment(approval))
    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "ETAG_MISMATCH")


async def test_rejected_machine_receives_the_reason(zone: EnrollmentHarness) -> None:
    token, key = await zone.token(needs_approval=True), new_tls_key()
    assert (await zone.enroll(token, "edge-7", key)).HasField("pending")
    rejection = enrollment_pb2.RejectEnrollmentRequest(
        name=f"domains/{DOMAIN}/enrollments/edge-7", reason="not one of ours"
    )
    await zone.stub.RejectEnrollment(rejection)
    error = await expect_rpc_error(zone.enroll(token, "edge-7", key))
    assert error.info.reason == "ENROLLMENT_REJECTED"
    assert "not one of ours" in error.message


async def test_repeated_failures_are_rate_limited(zone: EnrollmentHarness) -> None:
    token = f"{DOMAIN}.aaaaaaaaaa.{'0' * 64}"
    reasons = [(await error_code_and_reason(zone.enroll(token, "edge-7", new_tls_key()))) for _ in range(11)]
    assert reasons[:10] == [(grpc.StatusCode.PERMISSION_DENIED, "JOIN_TOKEN_UNKNOWN")] * 10
    assert reasons[10] == (grpc.StatusCode.RESOURCE_EXHAUSTED, "ENROLLMENT_ATTEMPTS_EXCEEDED")


async def test_token_is_sent_only_to_the_controller_of_its_domain(zone: EnrollmentHarness) -> None:
    async def verified(controller: VerifiedController, _: object) -> VerifiedController:
        return controller

    with pytest.raises(JoinRejected, match="has no root CA with fingerprint"):
        await call_controller([zone.address], DOMAIN, PinnedRoots(fingerprint="0" * 64), verified)
    with pytest.raises(JoinRejected, match="not the controller of elsewhere"):
        await call_controller([zone.address], "elsewhere", zone.pinned, verified)
    later = utc_now() + timedelta(days=30)
    with pytest.raises(JoinRejected, match="the certificate expired at"):
        await call_controller([zone.address], DOMAIN, zone.pinned, verified, lambda: later)
    files = zone.federation.certificates.leaf(DOMAIN, Kind.NODE, "n1")
    roots = PinnedRoots(roots=TrustFiles.in_directory(files).read().roots)
    assert (await call_controller([zone.address], DOMAIN, roots, verified)).roots == roots.roots


async def test_enrollment_listener_and_main_api_serve_separate_services(zone: EnrollmentHarness) -> None:
    """No other service on the enrollment listener, and JoinService nowhere else."""
    mine = zone.federation.client_tls(DOMAIN)
    assert mine is not None
    async with open_channel(zone.address, (), mine) as channel:
        stub = Stub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=10)
    assert exc_info.value.code() is grpc.StatusCode.UNIMPLEMENTED
    main = zone.federation.address(DOMAIN)
    async with open_channel(main, (), mine) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await Stub(channel).GetTrustAnchors(join_pb2.GetTrustAnchorsRequest(), timeout=10)
    assert exc_info.value.code() is grpc.StatusCode.UNIMPLEMENTED
    bare = ClientTls(mine.roots_pem, mine.server_name)
    async with open_channel(main, (), bare) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await Stub(channel).GetStatus(controller_pb2.GetStatusRequest(), timeout=10)
    assert exc_info.value.code() is grpc.StatusCode.UNAVAILABLE


# Recovery.


def expired_credentials(zone: EnrollmentHarness, name: str, days: float, kind: Kind = Kind.NODE) -> Credentials:
    """Returns credentials that expired the given number of days ago."""
    begun = utc_now() - timedelta(days=days, hours=1)
    directory = zone.federation.certificates.issue(DOMAIN, kind, name, at=begun, lifetime=timedelta(hours=1))
    return TrustFiles.in_directory(directory).read()


async def test_machine_recovers_a_certificate_that_expired_while_offline(zone: EnrollmentHarness) -> None:
    old, key = expired_credentials(zone, "edge-7", days=60), new_tls_key()
    issued = await recover([zone.address], old, key)
    leaf = issued.certificates[0]
    assert (certificate_identity(leaf), leaf.public_key()) == (old.identity, key.public_key())
    (record,) = zone.audited("certificate.recovered")
    assert record.principal == "node:edge-7"
    assert record.details["replaces"] == fingerprint(old.leaf)


async def test_recovery_requires_proof_within_the_grace_period(zone: EnrollmentHarness) -> None:
    old, late = expired_credentials(zone, "edge-7", days=1), expired_credentials(zone, "edge-8", days=91)
    person = expired_credentials(zone, "alice", days=1, kind=Kind.USER)
    stranger = expired_credentials(zone, "edge-9", days=1)

    async def attempt(presented: Credentials, signer: Any, nonce: bytes | None = None) -> str:
        begun = await zone.join.BeginRecovery(join_pb2.BeginRecoveryRequest())
        used = begun.nonce if nonce is None else nonce
        request = new_csr(new_tls_key())
        call = zone.join.RecoverCertificate(
            join_pb2.RecoverCertificateRequest(
                certificate=to_der(presented.leaf), request=request, nonce=used, signature=sign(signer, used, request)
            )
        )
        return (await error_code_and_reason(call))[1]

    assert await attempt(old, stranger.key) == "RENEWAL_PROOF_INVALID"
    assert await attempt(old, old.key, bytes(32)) == "RECOVERY_NONCE_UNKNOWN"
    assert await attempt(late, late.key) == "RECOVERY_TOO_LATE"
    assert await attempt(person, person.key) == "RENEWAL_NOT_A_MACHINE"
    assert not zone.audited("certificate.recovered")
    await until(lambda: "RECOVERY_TOO_LATE" in zone.audited_rejections(), "the refusals in the audit log")


async def test_replaced_machine_cannot_recover_with_its_old_key(zone: EnrollmentHarness) -> None:
    old = expired_credentials(zone, "edge-7", days=1)
    key = new_tls_key()
    assert (await zone.enroll(await zone.token(node="edge-7"), "edge-7", key)).HasField("issued")
    with pytest.raises(JoinRejected, match="RENEWAL_SUPERSEDED"):
        await recover([zone.address], old, new_tls_key())


async def test_revoked_certificate_cannot_be_recovered_but_its_node_can_rejoin_by_token(
    zone: EnrollmentHarness,
) -> None:
    old = expired_credentials(zone, "edge-7", days=1)
    await zone.stub.RevokeCertificate(
        revocation_pb2.RevokeCertificateRequest(
            identity=revocation_pb2.RevokedIdentity(principal="node:edge-7"), reason="stolen"
        )
    )
    with pytest.raises(JoinRejected, match="CERTIFICATE_REVOKED"):
        await recover([zone.address], old, new_tls_key())
    # A revocation also covers certificates that were issued in the same second.
    await Clock.running().advance(seconds=1.1)
    token = await zone.token(node="edge-7")
    assert (await zone.enroll(token, "edge-7", new_tls_key())).HasField("issued")


async def test_certificate_stays_revoked_after_it_expires(zone: EnrollmentHarness) -> None:
    old = expired_credentials(zone, "edge-7", days=1)
    # The revocation has expired when the certificate is presented, like one written while the certificate was valid.
    await zone.stub.RevokeCertificate(
        revocation_pb2.RevokeCertificateRequest(certificate=to_der(old.leaf), reason="stolen")
    )
    with pytest.raises(JoinRejected, match="CERTIFICATE_REVOKED"):
        await recover([zone.address], old, new_tls_key())
    other = expired_credentials(zone, "edge-8", days=1)
    assert (await recover([zone.address], other, new_tls_key())).certificates


async def test_nonce_is_single_use(zone: EnrollmentHarness) -> None:
    old = expired_credentials(zone, "edge-7", days=1)
    begun = await zone.join.BeginRecovery(join_pb2.BeginRecoveryRequest())
    request = new_csr(new_tls_key())
    recovery = join_pb2.RecoverCertificateRequest(
        certificate=to_der(old.leaf), request=request, nonce=begun.nonce, signature=sign(old.key, begun.nonce, request)
    )
    await zone.join.RecoverCertificate(recovery)
    assert (await error_code_and_reason(zone.join.RecoverCertificate(recovery)))[1] == "RECOVERY_NONCE_UNKNOWN"


# The acceptable status codes for any input.

CLEAN = {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED}
MUTATIONS = 300


def mutate(rng: random.Random, data: bytes) -> bytes:
    """Flips, truncates, repeats or inserts bytes."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(changed) or 1)
        match rng.randrange(4):
            case 0 if changed:
                changed[at] ^= 1 << rng.randrange(8)
            case 1:
                del changed[at : at + rng.randint(1, 40)]
            case 2:
                changed[at:at] = changed[at : at + rng.randint(1, 400)]
            case _:
                changed[at:at] = rng.randbytes(rng.randint(1, 40))
    return bytes(changed) if changed != data else data + b"\0"


async def test_arbitrary_input_returns_a_well_formed_status(
    zone: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mutations of a valid request have no effect, and the valid request still succeeds afterwards."""
    monkeypatch.setattr(AttemptLimiter, "wait_s", lambda *_: 0.0)
    rng, token, key = random.Random(1), await zone.token(node="edge-7"), new_tls_key()
    old = expired_credentials(zone, "edge-8", days=1)
    for _ in range(MUTATIONS):
        begun = await zone.join.BeginRecovery(join_pb2.BeginRecoveryRequest())
        request = new_csr(new_tls_key())
        recovery: dict[str, Any] = {
            "certificate": to_der(old.leaf),
            "request": request,
            "nonce": begun.nonce,
            "signature": sign(old.key, begun.nonce, request),
        }
        spoilt = rng.choice(sorted(recovery))
        recovery[spoilt] = mutate(rng, recovery[spoilt])
        damaged = mutate(rng, new_csr(key))
        for call in (
            zone.join.RecoverCertificate(join_pb2.RecoverCertificateRequest(**recovery)),
            zone.join.Enroll(join_pb2.EnrollRequest(token=token, node="edge-7", request=damaged)),
        ):
            error = await expect_rpc_error(call)
            assert error.code in CLEAN, error.message
    assert not zone.audited("certificate.recovered")
    assert not zone.audited("certificate.enrolled")
    assert (await zone.enroll(token, "edge-7", key)).HasField("issued")
