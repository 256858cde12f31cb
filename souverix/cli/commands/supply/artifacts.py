"""Artifacts: the software versions that nodes may run, and the proof of their origin.

The controller verifies them.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click
from cryptography import x509

from souverix.cli import listing, options, verbs
from souverix.cli.commands.supply.measurements import efi_program, expected_measurements
from souverix.cli.commands.supply.payloads import digest_of, release_files, upload_file
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import (
    cell,
    coloured,
    columns_of,
    labels,
    present,
    present_write,
    scoped_id,
    show_table,
)
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.payloads.platforms import oci_architecture, platform_list, platform_name
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import to_der
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES
from souverix.v1 import artifact_pb2, observation_pb2, supply_chain_pb2

#: Largest file that is read into memory. Payloads are hashed in parts and can be larger.
MAX_FILE_BYTES = 16 * 1024 * 1024

#: Bytes in one message of an upload.
PIECE_BYTES = 128 * 1024

_Request = TypeVar("_Request")


def _state(verdict: Any) -> Cell:
    return coloured(enum_field_name(verdict, "state") or "not verified yet")


def _proved(artifact: artifact_pb2.Artifact) -> str:
    proved, level = cell(artifact, "verdict.fulfilled"), artifact.verdict.slsa_build_level
    return f"{proved} (SLSA {level})" if level else str(proved)


def _signers(artifact: artifact_pb2.Artifact) -> str:
    findings = artifact.verdict.findings
    return ", ".join(dict.fromkeys(f.signer for f in findings if f.valid and f.signer))


def _marks(artifact: artifact_pb2.Artifact) -> str:
    marks = ["to be verified again"] if artifact.verdict_stale else []
    marks += ["held back"] if artifact.held_back else []
    marks += ["content missing"] if artifact.missing_content else []
    marks += ["no way back"] if artifact.spec.irreversible_reason else []
    return ", ".join([*marks, *(["conflict"] if artifact.conflicted_aspects else [])])


irreversible_reason_option = option(
    "--irreversible-reason REASON",
    "Why a node that has run this release cannot return to an earlier one, such as 'it migrates the database'. Nodes"
    " then do not fall back from it, and no rollout undoes it. Empty: there is a way back.",
)

ARTIFACTS = Resource(
    message=artifact_pb2.Artifact,
    noun="artifact",
    plural="artifacts",
    names="domains/*/artifacts/*",
    example="region-a/rempart-1-4-7",
    columns={
        "ARTIFACT": scoped_id,
        **columns_of("spec.kind", "spec.component", "spec.version"),
        "STATE": lambda artifact: _state(artifact.verdict),
        "PROVED": _proved,
        Minor("SIGNED BY"): _signers,
        Minor("AGE"): "update_time",
        "MARKS": _marks,
        Wide("LABELS"): labels,
    },
    filters=(
        option("--component NAME", "Only artifacts of this component."),
        option("--component-version VERSION", "Only artifacts of this version.", "version"),
    ),
    spec_options=(irreversible_reason_option,),
)
FINDINGS = columns_of("evidence", "valid", "reason", "signer", "proves", "message")
UNVERIFIED = {
    **columns_of("node", "domain", "component", "version", "verdict"),
    "ARTIFACT": lambda node: _state(node) if node.artifact else "",
    "WHY": "reason",
}

ARTIFACTS.add_get("The table shows their verdicts.")
ARTIFACTS.add_describe()
ARTIFACTS.add_set("--irreversible-reason 'it migrates the database'")
ARTIFACTS.add_delete(
    "Nodes that run it are not changed, and its version can never name other content.",
    more=[option("--force", "Delete it although its version is declared or runs.")],
)
add_edit(ARTIFACTS)
add_label(ARTIFACTS)
add_wait(ARTIFACTS, "verdict.state=VERIFIED")


def read_file(path: str) -> bytes:
    """Reads a whole file. Raises FilesUnusable."""
    return read_bounded(Path(path), MAX_FILE_BYTES)


def signature_in(data: bytes) -> bytes:
    """Returns the raw signature. Accepts it raw, in base64, or in the bundle of `cosign sign-blob`."""
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
        bundle = json.loads(data)  # The first member is that of cosign 2.
        data = (bundle.get("base64Signature") or bundle["messageSignature"]["signature"]).encode()
    try:
        return base64.b64decode(b"".join(data.split()), validate=True)
    except ValueError:
        return data


def certificates_in(path: str) -> list[bytes]:
    """Returns the certificates of a PEM file in DER. Raises BadInput and FilesUnusable."""
    try:
        return [to_der(each) for each in x509.load_pem_x509_certificates(read_file(path))]
    except (ValueError, x509.InvalidVersion) as error:
        raise BadInput(f"{path} contains no valid certificates in PEM: {error}") from error


@verbs.create.command("artifact")
@ARTIFACTS.argument
@option(
    "--kind",
    "Kind of the artifact.",
    type=options.EnumChoice(supply_chain_pb2.ArtifactKind),
    required=True,
)
@option(
    "--component NAME",
    "Name of the component, such as souverix-rempart. For the host's firmware, its hardware model.",
    required=True,
)
@option(
    "--component-version VERSION",
    "Version, written like the desired version of nodes.",
    "version",
    required=True,
)
@option(
    "--digest DIGEST", "SHA-256 of the payload, sha256:HEX, if it is not to be uploaded from here."
)
@option("--payload FILE", "The payload. What the controller lacks of it is uploaded.")
@option(
    "--platform ARCH[/MODEL]=FILE",
    "The payload for one architecture, such as amd64 or arm64, and perhaps one hardware model. Repeatable.",
    "platform_files",
    multiple=True,
)
@option("--no-upload", "Do not upload the payload: only its digest is declared.")
@irreversible_reason_option
@option("--purl PURL", "Package URL of the payload.")
@option("--payload-uri URI", "Address from which the payload can be downloaded.")
@option("--sbom FILE", "The SBOM: CycloneDX or SPDX 2.3, in JSON. It is uploaded.", "sbom_file")
@option(
    "--envelope FILE",
    "A DSSE envelope in JSON, or a Sigstore bundle that contains one. Repeatable.",
    "documents",
    multiple=True,
    type=read_file,
)
@option(
    "--payload-signature FILE",
    "The producer's signature of the payload: raw or base64, as `openssl dgst -sha256 -sign` writes it, or in the"
    " bundle of `cosign sign-blob`.",
    "signature",
    type=read_file,
)
@option(
    "--certificates FILE",
    "Certificates for --payload-signature, in PEM, in any order.",
    type=certificates_in,
)
@option(
    "--expect-file PATH=FILE",
    "The version installs FILE as PATH. If nodes measure PATH, their attestation accepts this change. Repeatable.",
    "expected_files",
    multiple=True,
)
@option(
    "--expect-agent DIRECTORY",
    "The version updates the agent. DIRECTORY contains its Python packages.",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
)
@option(
    "--expect-register REGISTER=DIGEST",
    "Value of another register with this version, such as kernel. Repeatable.",
    "expected_registers",
    multiple=True,
)
@option(
    "--expect-kernel FILE",
    "A kernel of this version, for attestation policies with --released-kernel. Repeatable.",
    "kernels",
    multiple=True,
)
@option(
    "--expect-boot-loader FILE",
    "An EFI program that runs before the kernel, such as shim or GRUB; or its digest, sha256:…. Repeatable.",
    "boot_loaders",
    multiple=True,
)
@options.write_options
def create_artifact(
    session: Session,
    name: str,
    payload: str | None,
    platform_files: Sequence[str],
    no_upload: bool,
    sbom_file: str | None,
    documents: Sequence[bytes],
    signature: bytes | None,
    certificates: Sequence[bytes] | None,
    expected_files: Sequence[str],
    expect_agent: Path | None,
    expected_registers: Sequence[str],
    kernels: Sequence[str],
    boot_loaders: Sequence[str],
    **given: Any,
) -> None:
    """Declare an artifact with its proofs, and show the verdict.

    An artifact is a version of a component that the nodes of its domain and below may run. Signed envelopes prove its
    origin: DSSE with in-toto statements. The supply policy of the domain says whose signatures are trusted. A version
    names its content for ever: other content needs another version.

    Call the controller of the artifact's domain, or one above it: the payload is uploaded there, and the controllers
    and nodes below fetch it.

    With --expect-…, it also states what nodes measure once they have installed the version. This needs the role
    domain-admin.

    \b
    souverixctl create artifact region-a/gw-2 --kind package --component gw --component-version 2 --payload gw.deb
    """
    if [given["digest"], payload, platform_files or None].count(None) != 2:
        raise BadInput(
            "the digest of the payload is missing, or given twice",
            "give one of --digest, --payload and --platform",
        )
    _, domain, _, id = name.split("/")
    request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=id)
    spec = request.spec
    fill(spec, given)
    for document in documents:
        spec.envelopes.append(envelope_of(session, document, domain, spec.envelopes))
    if signature:
        spec.payload_signature.signature = signature_in(signature)
        spec.payload_signature.certificates.extend(certificates or ())
    elif certificates:
        raise BadInput(
            "--certificates works only with --payload-signature",
            "add --payload-signature; to add the certificates of an envelope, use 'souverixctl create envelope'",
        )
    measurements = expected_measurements(expected_files, expect_agent, expected_registers)
    measurements.kernels.extend(map(efi_program, kernels))
    measurements.boot_loaders.extend(map(efi_program, boot_loaders))
    if measurements.ByteSize():
        spec.measurements.CopyFrom(measurements)
    if sbom_file:
        spec.sbom.CopyFrom(upload_sbom(session, read_file(sbom_file), domain))
    contents = (
        [(payload, spec)] if payload else [_add_platform(spec, text) for text in platform_files]
    )
    spec.has_templates = {_has_templates(file) for file, _ in contents} == {True}
    for file, content in contents:
        if no_upload or given["validate_only"]:
            content.digest = digest_of(file)
        else:
            content.digest = upload_file(session, file, domain).digest
            session.output.note(f"{file} is uploaded, for the nodes of {domain} and below")
    if platform_files:
        listed = platform_list(
            (platform_name(each.platform.architecture, each.platform.hardware_model), each.digest)
            for each in spec.platforms
        )
        spec.digest = sha256_digest(listed.encode())
    present_verdict(session, send(session, request, given), f"artifact {domain}/{id} created")


def _has_templates(path: str) -> bool:
    with Path(path).open("rb") as file:
        return bool(release_files(file, path).templates)


def _add_platform(spec: artifact_pb2.ArtifactSpec, text: str) -> tuple[str, Any]:
    """Adds the platform of an option. Returns its file and its content. Raises BadInput."""
    name, _, file = text.partition("=")
    architecture, _, model = name.partition("/")
    if not (architecture and file):
        raise BadInput(
            f"{text!r} is not ARCH[/MODEL]=FILE", "write it like arm64=gateway-arm64.tar"
        )
    platform = {"architecture": oci_architecture(architecture), "hardware_model": model}
    return file, spec.platforms.add(platform=platform)


@verbs.create.command("envelope")
@ARTIFACTS.argument
@click.argument("document", metavar="FILE", type=read_file)
@option("--certificates FILE", "Certificates in PEM, in any order.", type=certificates_in)
@options.change_options
def attach_envelope(session: Session, document: bytes, **given: Any) -> None:
    """Add a signed envelope to an artifact. It is provenance, a statement about its SBOM, or a verification summary.

    FILE is a DSSE envelope, or a Sigstore bundle that contains one. To add or renew the certificates of an existing
    envelope, give the envelope again with --certificates.

    \b
    souverixctl create envelope edge-zone-b1/rempart-1-4-7 summary.json
    """
    request = artifact_pb2.AttachEnvelopeRequest(
        envelope=envelope_of(session, document, given["name"].split("/")[1])
    )
    fill(request.envelope, given)
    reply = send(session, request, given)
    present_verdict(session, reply, f"artifact {scoped_id(reply.artifact)} changed")


@verbs.create.command("content")
@ARTIFACTS.argument
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@options.reason_of_calls
def upload_content(session: Session, name: str, files: Sequence[str]) -> None:
    """Upload the payloads, SBOMs or envelopes of an existing artifact, for example after a restore has lost them.

    Files are matched by digest. Those that do not belong to the artifact are skipped.

    \b
    souverixctl create content region-a/gw-2 gw.deb gw.cdx.json
    """
    artifact = session.connection.call(artifact_pb2.GetArtifactRequest(name=name)).artifact
    uploaded = [file for file in files if _upload_if_named(session, artifact, file)]
    if not uploaded:
        raise BadInput(
            f"none of the files belongs to artifact {scoped_id(artifact)}",
            f"compare their SHA-256 digests with `souverixctl describe artifact {scoped_id(artifact)}`",
        )
    for file in files:
        outcome = "uploaded" if file in uploaded else "skipped, not part of the artifact"
        session.output.note(f"{file}: {outcome}")


def _upload_if_named(session: Session, artifact: artifact_pb2.Artifact, file: str) -> bool:
    """Uploads a file if the artifact names its digest, and returns whether it does."""
    spec, digest = artifact.spec, digest_of(file)
    contents: list[Any] = [spec, *spec.platforms]
    layers = [payload for content in spec.platforms for payload in content.payloads]
    if any(content.sbom.digest == digest for content in contents):
        upload_sbom(session, read_file(file), artifact.domain)
    elif any(envelope.blob.digest == digest for envelope in spec.envelopes):
        _upload_envelope(session, read_file(file), artifact.domain)
    elif any(payload.digest == digest for payload in (*contents, *layers)):
        upload_file(session, file, artifact.domain)
    else:
        return False
    return True


@verbs.get.command("verdict")
@ARTIFACTS.argument
@option("--for-domain DOMAIN", "Use the trust settings of this domain below.")
@listing.options()
def verify_artifact(session: Session, **given: Any) -> None:
    """Verify an artifact now, and show the result of each proof. Nothing is written.

    \b
    souverixctl get verdict region-a/rempart-1-4-7 --for-domain edge-zone-a1
    """
    reply = send(session, artifact_pb2.VerifyArtifactRequest(), given)
    present(session, reply, lambda: _show_verdict(session, reply.verdict))


@verbs.get.command("verification-summary")
@ARTIFACTS.argument
@options.out_option
@listing.options(formats=())
def write_summary(session: Session, name: str, path: str) -> None:
    """Write the signed verification summary of an artifact. It is a SLSA VSA in a DSSE envelope, signed by the
    artifact's controller.

    Domains below that have neither the SBOM nor the build's attestations can use it as proof: `create envelope`.

    \b
    souverixctl get verification-summary region-a/rempart-1-4-7 --out summary.json
    """
    _, artifact = ARTIFACTS.fetch(session, name)
    if not artifact.verdict.summary or artifact.verdict_stale:
        raise BadInput(
            f"{options.short_name(name)} has no valid summary: its state is {_state(artifact.verdict)}",
            f"see the reason with: souverixctl get verdict {options.short_name(name)}",
        )
    if path == "-":
        click.echo(artifact.verdict.summary.decode())
    else:
        Path(path).write_bytes(artifact.verdict.summary)
        session.output.note(f"signed by {artifact.verdict.verifier}, written to {path}")


def upload_sbom(session: Session, document: bytes, domain: str) -> observation_pb2.BlobRef:
    """Uploads an SBOM to the controller, which validates it. Raises Refused."""
    reply = session.connection.call(
        partial(_pieces, artifact_pb2.UploadSbomRequest, document, domain)
    )
    return reply.sbom


def envelope_of(
    session: Session,
    document: bytes,
    domain: str,
    others: Iterable[artifact_pb2.SignedEnvelope] = (),
) -> artifact_pb2.SignedEnvelope:
    """Returns an envelope. One that does not fit into the log beside `others` is uploaded. Raises Refused."""
    if len(document) + sum(each.ByteSize() for each in others) <= MAX_ENVELOPE_BYTES:
        return artifact_pb2.SignedEnvelope(document=document)
    return artifact_pb2.SignedEnvelope(blob=_upload_envelope(session, document, domain))


def _upload_envelope(session: Session, document: bytes, domain: str) -> observation_pb2.BlobRef:
    reply = session.connection.call(
        partial(_pieces, artifact_pb2.UploadEnvelopeRequest, document, domain)
    )
    return reply.blob


def _pieces(request: Callable[..., _Request], document: bytes, domain: str) -> Iterator[_Request]:
    for offset in range(0, len(document), PIECE_BYTES):
        yield request(data=document[offset : offset + PIECE_BYTES], domain=domain)


def present_verdict(session: Session, reply: Any, done: str) -> None:
    """Shows the reply to a write of an artifact, with the verdict."""
    present_write(session, reply, done)
    if session.output.is_table:
        _show_verdict(session, reply.artifact.verdict)


def _show_verdict(session: Session, verdict: artifact_pb2.ArtifactVerdict) -> None:
    session.output.line(_state(verdict), f"by {verdict.verifier or 'no controller yet'}")
    show_table(session, FINDINGS, verdict.findings, "there is no evidence")


POLICIES = Resource(
    message=artifact_pb2.SupplyPolicy,
    noun="supply policy",
    plural="supply policies",
    names="domains/*/supply-policy",
    metavar="DOMAIN",
    example="region-a",
    spec_options=(
        option(
            "--gate",
            "What happens with desired versions that are not verified.",
            "enforcement",
            type=options.EnumChoice(artifact_pb2.EnforcementMode),
        ),
        option(
            "--severity-limit",
            "Refuse a release with a vulnerability above this severity when it is newly declared. What is in force"
            " stays, and an undo is never refused. critical refuses nothing.",
            type=click.Choice(
                ("unimportant", "low", "medium", "high", "critical"), case_sensitive=False
            ),
        ),
    ),
)
POLICIES.add_describe(
    "It says whose signatures a domain trusts, and which proofs it requires. It is combined with those of the domains"
    " above: the strictest gate applies, and all requirements."
)
add_edit(POLICIES)
POLICIES.add_set(
    "-f supply-policy.yaml",
    """

\b
enforcement: ENFORCEMENT_MODE_ENFORCE
signers:
- name: build-system
  public_key_pem: |
    -----BEGIN PUBLIC KEY-----
    …
  uses: [SIGNER_USE_PROVENANCE, SIGNER_USE_SBOM]
  slsa_build_level: 2
requirements: [REQUIREMENT_PROVENANCE]""",
)
