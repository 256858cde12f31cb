"""Requests and output of `pki revoke` and `get revocations`."""

from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.trust.certificates import to_der
from souverix.trust.files import CA_FILE, write_ca
from souverix.trust.identity import Kind
from souverix.v1 import receipt_pb2, revocation_pb2
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

WHY = ("--reason", "lost")


def revocation(**kind: object) -> revocation_pb2.Revocation:
    spec = revocation_pb2.RevocationSpec(reason="lost")
    spec.certificates.MergeFrom(revocation_pb2.RevokedCertificates(**kind))
    return revocation_pb2.Revocation(domain="zone", spec=spec, etag="e1", update_principal="user:alice")


def identity(name: str) -> revocation_pb2.RevokedIdentity:
    found = revocation_pb2.RevokedIdentity(principal=name)
    found.issued_before.FromJsonString("2026-03-01T10:00:00Z")
    return found


@pytest.fixture
def revokes(controller: ScriptedController) -> ScriptedController:
    receipt = receipt_pb2.WriteReceipt(controller="c", domain="zone")
    reply = revocation_pb2.RevokeCertificateResponse(
        revocation=revocation(identity=identity("node:edge-7")), receipt=receipt
    )
    controller.on(revocation_pb2.RevokeCertificateRequest, reply)
    return controller


async def test_identity_is_revoked_and_the_time_is_printed(serve: Serve, revokes: ScriptedController) -> None:
    result = await ctl(
        "pki", "revoke", "node:edge-7", "--domain", "zone", *WHY, "--issued-before", "2026-03-01T10:00:00Z",
        "--etag", "e0", "--server", await serve(revokes),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    assert "revoked in zone: node:edge-7 issued before 2026-03-01T10:00:00Z" in result.out
    (request,) = revokes.requests(revocation_pb2.RevokeCertificateRequest)
    assert request.identity == identity("node:edge-7")
    assert (request.domain, request.reason, request.etag) == ("zone", "lost", "e0")
    assert request.request_id


async def test_domain_is_derived_from_the_certificate(
    serve: Serve, revokes: ScriptedController, certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    files = certificate_tree.leaf("region-a", Kind.USER, "bob", into=tmp_path / "bob")
    der = to_der(files.read().leaf)
    (tmp_path / "bob.der").write_bytes(der)
    address = await serve(revokes)
    for path in (tmp_path / "bob", files.certificate, tmp_path / "bob.der"):
        result = await ctl("pki", "revoke", "--certificate", str(path), *WHY, "--server", address)
        assert result.exit_code == ExitCode.OK, result.err
        request = revokes.requests(revocation_pb2.RevokeCertificateRequest)[-1]
        assert (request.certificate, request.domain) == (der, "region-a")


async def test_revoking_a_ca_lets_the_controller_determine_the_parent_domain(
    serve: Serve, revokes: ScriptedController, certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    authority = certificate_tree.authorities["region-a"]
    write_ca(tmp_path, authority.certificates, None)
    path = str(tmp_path / CA_FILE)
    address = await serve(revokes)
    result = await ctl("pki", "revoke", "--certificate", path, *WHY, "--server", address)
    assert result.exit_code == ExitCode.OK
    (request,) = revokes.requests(revocation_pb2.RevokeCertificateRequest)
    assert request.domain == ""


async def test_certificate_is_selected_by_fingerprint_or_serial_number(
    serve: Serve, revokes: ScriptedController
) -> None:
    address = await serve(revokes)
    for option, value in (("--fingerprint", "ab" * 32), ("--serial", "1f")):
        await ctl(
            "pki", "revoke", option, value, *WHY, "--expires", "2026-04-01T00:00:00Z", "--server", address,
        )  # fmt: skip
    first, second = revokes.requests(revocation_pb2.RevokeCertificateRequest)
    assert (first.fingerprint, second.serial_number) == ("ab" * 32, "1f")
    assert first.certificate_expire_time.ToJsonString() == "2026-04-01T00:00:00Z"


@pytest.mark.parametrize(
    ("revoked", "principal", "expected_text"),
    [
        ({"fingerprint": "ab" * 32}, "node:edge-7", "pki revoke node:edge-7 --domain zone"),
        ({"fingerprint": "ab" * 32}, "", "pki revoke KIND:NAME --domain zone"),
        ({"serial_number": "1f"}, "", "renewals of this certificate stay valid"),
        ({"fingerprint": "ab" * 32}, "user:alice", ""),
        ({"identity": identity("node:edge-7")}, "", ""),
    ],
)
async def test_warning_is_printed_if_renewed_certificates_may_remain_valid(
    serve: Serve, controller: ScriptedController, revoked: dict[str, object], principal: str, expected_text: str
) -> None:
    reply = revocation_pb2.RevokeCertificateResponse(
        revocation=revocation(**revoked), receipt=receipt_pb2.WriteReceipt(domain="zone")
    )
    reply.revocation.spec.principal = principal
    controller.on(revocation_pb2.RevokeCertificateRequest, reply)
    result = await ctl(
        "pki", "revoke", "--fingerprint", "ab" * 32, *WHY, "--server", await serve(controller)
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    assert expected_text in result.err
    assert bool(expected_text) == ("renewals of this certificate" in result.err)


@pytest.mark.parametrize(
    "given",
    [
        (),
        ("node:n1", "--serial", "1f"),
        ("--serial", "1f", "--issued-before", "1h"),
        ("node:n1", "--expires", "2026-04-01"),
        ("--serial", "1f", "--expires", "tuesday"),
        ("--certificate", "nowhere"),
    ],
)
async def test_invalid_arguments_are_rejected_before_sending(
    serve: Serve, revokes: ScriptedController, given: tuple[str, ...]
) -> None:
    result = await ctl("pki", "revoke", *given, *WHY, "--server", await serve(revokes))
    assert result.exit_code not in (ExitCode.OK, 1)
    assert not revokes.requests(revocation_pb2.RevokeCertificateRequest)


async def test_revocations_are_listed_by_target(serve: Serve, controller: ScriptedController) -> None:
    listed = [
        revocation(identity=identity("node:edge-7")),
        revocation(fingerprint="ab" * 32),
        revocation(serial_number="1f"),
    ]
    listed[1].spec.expire_time.FromJsonString("2026-04-01T00:00:00Z")
    controller.on(revocation_pb2.ListRevocationsRequest, revocation_pb2.ListRevocationsResponse(revocations=listed))
    result = await ctl(
        "get", "revocations", "--domain", "zone", "--subtree", "--subject", "node:edge-7", "--expired",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    for words in ("node:edge-7 issued before", "sha256 abab", "serial 1f", "2026-04-01T00:00:00Z"):
        assert words in result.out
    (request,) = controller.requests(revocation_pb2.ListRevocationsRequest)
    assert (request.domain, request.include_subtree) == ("zone", True)
    assert (request.principal, request.show_expired) == ("node:edge-7", True)
