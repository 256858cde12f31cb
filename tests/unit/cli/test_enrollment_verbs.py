"""Requests and output of the enrollment commands."""

import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import enrollment_pb2, receipt_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

SECRET = f"zone-1.t1.{'5a' * 32}"
RECEIPT = receipt_pb2.WriteReceipt(controller="c", domain="zone-1")


async def test_token_is_shown_once_with_the_root_to_trust(serve: Serve, controller: ScriptedController) -> None:
    reply = enrollment_pb2.CreateJoinTokenResponse(
        token=enrollment_pb2.JoinToken(id="t1", domain="zone-1"),
        secret=SECRET,
        root_fingerprint="ab" * 32,
        receipt=RECEIPT,
    )
    controller.on(enrollment_pb2.CreateJoinTokenRequest, reply)
    result = await ctl(
        "create", "token", "zone-1", "--node", "edge-7", "--relay", "--needs-approval", "--valid-for", "2h",
        "--reason", "rack 12", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    assert SECRET in result.out
    assert "ab" * 32 in result.out
    (request,) = controller.requests(enrollment_pb2.CreateJoinTokenRequest)
    spec = request.spec
    assert (request.domain, spec.node, spec.reason) == ("zone-1", "edge-7", "rack 12")
    assert (spec.kind, spec.needs_approval) == (enrollment_pb2.ENROLLMENT_KIND_RELAY, True)
    left = spec.expire_time.ToDatetime(UTC) - datetime.now(UTC)
    assert timedelta(hours=1, minutes=55) < left <= timedelta(hours=2)
    assert request.request_id


async def test_token_can_be_written_to_a_file_instead(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    reply = enrollment_pb2.CreateJoinTokenResponse(
        token=enrollment_pb2.JoinToken(id="t1", domain="zone-1"),
        secret=SECRET,
        root_fingerprint="ab" * 32,
        receipt=RECEIPT,
    )
    controller.on(enrollment_pb2.CreateJoinTokenRequest, reply)
    file = tmp_path / "enrollment-token"
    command = ("create", "token", "zone-1", "--out", str(file), "-o", "json")
    server = await serve(controller)
    result = await ctl(*command, "--server", server)
    assert result.exit_code == ExitCode.OK, result.err
    assert SECRET not in result.out + result.err
    assert file.read_text().split() == [SECRET, "ab" * 32]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600

    again = await ctl(*command, "--server", server)
    assert again.exit_code == ExitCode.CONFLICT
    assert len(controller.requests(enrollment_pb2.CreateJoinTokenRequest)) == 1


async def test_pending_machines_are_listed_with_their_keys(serve: Serve, controller: ScriptedController) -> None:
    waiting = enrollment_pb2.Enrollment(
        name="domains/zone-1/enrollments/edge-7",
        node="edge-7",
        domain="zone-1",
        kind=enrollment_pb2.ENROLLMENT_KIND_NODE,
        stage=enrollment_pb2.ENROLLMENT_STAGE_PENDING,
        key_fingerprint="0123456789abcdef" * 4,
    )
    by_tpm = enrollment_pb2.Enrollment(
        name="domains/zone-1/enrollments/tpm-fe",
        domain="zone-1",
        stage=waiting.stage,
        tpm={"node": "edge-8", "endorsement_key": "fe" * 32, "wait_reason": "it is on no list"},
    )
    reply = enrollment_pb2.ListEnrollmentsResponse(enrollments=[waiting, by_tpm])
    controller.on(enrollment_pb2.ListEnrollmentsRequest, reply)
    result = await ctl("get", "enrollments", "--pending", "--server", await serve(controller))
    for shown in ("zone-1/edge-7", "PENDING", "0123456789abcdef"):
        assert shown in result.out
    for shown in ("zone-1/tpm-fe", "fe" * 8, "edge-8, manufacturer unverified: it is on no list"):
        assert shown in result.out
    (request,) = controller.requests(enrollment_pb2.ListEnrollmentsRequest)
    assert list(request.stages) == [enrollment_pb2.ENROLLMENT_STAGE_PENDING]


async def test_list_shows_why_a_tpm_certificate_was_rejected(serve: Serve, controller: ScriptedController) -> None:
    reason = "the issuer 'CN=[/bold]' is not among the trusted CA certificates"
    enrollment = enrollment_pb2.Enrollment(
        name="domains/zone-1/enrollments/tpm-fe",
        stage=enrollment_pb2.ENROLLMENT_STAGE_PENDING,
        tpm={"node": "edge-8", "endorsement_key": "fe" * 32, "manufacturer_error": reason},
    )
    reply = enrollment_pb2.ListEnrollmentsResponse(enrollments=[enrollment])
    controller.on(enrollment_pb2.ListEnrollmentsRequest, reply)
    result = await ctl("get", "enrollments", "--server", await serve(controller))
    assert f"manufacturer unverified ({reason})" in result.out


async def test_decision_includes_the_machine_and_the_reason(serve: Serve, controller: ScriptedController) -> None:
    controller.on(enrollment_pb2.ApproveEnrollmentRequest, enrollment_pb2.ApproveEnrollmentResponse(receipt=RECEIPT))
    controller.on(enrollment_pb2.RejectEnrollmentRequest, enrollment_pb2.RejectEnrollmentResponse(receipt=RECEIPT))
    server = await serve(controller)
    for verb in ("approve", "reject"):
        result = await ctl("pki", verb, "zone-1/edge-7", "--reason", "seen", "--etag", "e1", "--server", server)
        assert result.exit_code == ExitCode.OK, result.err
    for kind in (enrollment_pb2.ApproveEnrollmentRequest, enrollment_pb2.RejectEnrollmentRequest):
        (request,) = controller.requests(kind)
        assert request.name == "domains/zone-1/enrollments/edge-7"
        assert (request.reason, request.etag) == ("seen", "e1")


@pytest.mark.parametrize("name", ["edge-7", "zone-1/", "a/b/c"])
async def test_invalid_target_is_rejected_before_sending(
    serve: Serve, controller: ScriptedController, name: str
) -> None:
    result = await ctl("delete", "token", name, "--server", await serve(controller))
    assert result.exit_code != ExitCode.OK
    assert "DOMAIN/ID" in result.err
