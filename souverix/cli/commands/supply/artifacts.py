"""Commands that manage artifacts and supply policies.

An artifact is a software version that nodes may run, with evidence of its origin that the controller verifies.
"""

import base64
import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
from cryptography import x509

from souverix.cli import listing, options, verbs
from souverix.cli.commands.supply.payloads import compute_file_digest, read_release_files, upload_file
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import (
    build_field_columns,
    build_status_cell,
    cell,
    labels,
    present,
    present_write,
    scoped_id,
    show_table,
)
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput, ClientError
from souverix.formatting import enum_field_name
from souverix.node.host.measurements import UNREADABLE, measure_agent_code, measure_file
from souverix.payloads.platforms import oci_architecture, platform_list, platform_name
from souverix.settings.options import option
from souverix.tpm.efi_programs import authenticode_digest, list_unified_sections
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import to_der
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES
from souverix.trust.evidence.sbom_formats import HEADER_BYTES, reject_unsupported_format
from souverix.v1 import artifact_pb2, attestation_pb2, observation_pb2, supply_chain_pb2

#: The size limit for files that are read into memory. Payloads are streamed and can be larger.
MAX_FILE_BYTES = 16 * 1024 * 1024

#: The chunk size for uploads.
CHUNK_BYTES = 128 * 1024


def _format_verdict_state(verdict: Any) -> Cell:
    return build_status_cell(enum_field_name(verdict, "state") or "not verified yet")


def _format_satisfied_requirements(artifact: artifact_pb2.Artifact) -> str:
    requirements, level = cell(artifact, "verdict.fulfilled"), artifact.verdict.slsa_build_level
    return f"{requirements} (SLSA {level})" if level else str(requirements)


def _format_signers(artifact: artifact_pb2.Artifact) -> str:
    findings = artifact.verdict.findings
    return ", ".join(dict.fromkeys(finding.signer for finding in findings if finding.valid and finding.signer))


def _format_flags(artifact: artifact_pb2.Artifact) -> str:
    flags = ["reverification pending"] if artifact.verdict_stale else []
    is_verified = artifact.verdict.state == artifact_pb2.VERIFICATION_STATE_VERIFIED
    if is_verified and artifact_pb2.REQUIREMENT_VERSION not in artifact.verdict.fulfilled:
        flags.append("version not signed")
    flags += ["held back"] if artifact.held_back else []
    flags += ["content missing"] if artifact.missing_content else []
    flags += ["irreversible"] if artifact.spec.irreversible_reason else []
    return ", ".join([*flags, *(["conflict"] if artifact.conflicted_aspects else [])])


irreversible_reason_option = option(
    "--irreversible-reason REASON",
    "Mark the release as irreversible for this reason, such as 'migrates the database'. Nodes that "
    "have run it are not rolled back, either automatically or by a rollout. An empty value allows "
    "rollbacks.",
)

ARTIFACTS = Resource(
    message=artifact_pb2.Artifact,
    noun="artifact",
    plural="artifacts",
    names="domains/*/artifacts/*",
    example="region-a/rempart-1-4-7",
    columns={
        "ARTIFACT": scoped_id,
        **build_field_columns("spec.kind", "spec.component", "spec.version"),
        "STATE": lambda artifact: _format_verdict_state(artifact.verdict),
        "SATISFIES": _format_satisfied_requirements,
        Minor("SIGNED BY"): _format_signers,
        Minor("AGE"): "update_time",
        "FLAGS": _format_flags,
        Wide("LABELS"): labels,
    },
    filters=(
        option("--component NAME", "Filter by component."),
        option("--component-version VERSION", "Filter by component version.", "version"),
    ),
    spec_options=(irreversible_reason_option,),
)
FINDING_COLUMNS = build_field_columns("evidence", "valid", "reason", "signer", "proves", "message")
UNVERIFIED_NODE_COLUMNS = {
    **build_field_columns("node", "domain", "component", "version", "verdict"),
    "ARTIFACT": lambda node: _format_verdict_state(node) if node.artifact else "",
    "REASON": "reason",
}

ARTIFACTS.add_get("The table includes each artifact's verification result.")
ARTIFACTS.add_describe()
ARTIFACTS.add_set("--irreversible-reason 'it migrates the database'")
ARTIFACTS.add_delete(
    "Nodes that run the artifact are not affected. Its version cannot be reused for different content.",
    extra_options=[option("--force", "Delete the artifact even if its version is declared or running.")],
)
add_edit(ARTIFACTS)
add_label(ARTIFACTS)
add_wait(ARTIFACTS, "verdict.state=VERIFIED")


def read_file(path: str) -> bytes:
    """Reads a whole file. Raises FilesUnusable."""
    return read_bounded(Path(path), MAX_FILE_BYTES)


def read_sbom_file(path: str) -> bytes:
    """Reads an SBOM, reporting an unsupported format before an excessive size. Raises BadInput or FilesUnusable."""
    try:
        with contextlib.suppress(OSError):  # `read_file` reports the error.
            if Path(path).is_file():  # A pipe can be read only once.
                with Path(path).open("rb") as file:
                    reject_unsupported_format(file.read(HEADER_BYTES))
    except BadDocument as error:
        raise BadInput(f"invalid SBOM {path}: {error}") from error
    return read_file(path)


def extract_signature(data: bytes) -> bytes:
    """Extracts a signature from raw bytes, base64, or a `cosign sign-blob` bundle."""
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
        bundle = json.loads(data)  # cosign 2 uses `base64Signature`.
        data = (bundle.get("base64Signature") or bundle["messageSignature"]["signature"]).encode()
    try:
        return base64.b64decode(b"".join(data.split()), validate=True)
    except ValueError:
        return data


def read_certificates(path: str) -> list[bytes]:
    """Reads a PEM file and returns its certificates in DER format. Raises BadInput or FilesUnusable."""
    try:
        return [to_der(certificate) for certificate in x509.load_pem_x509_certificates(read_file(path))]
    except (ValueError, x509.InvalidVersion) as error:
        raise BadInput(f"{path} contains no valid PEM certificates: {error}") from error


@verbs.create.command("artifact")
@ARTIFACTS.argument
@option("--kind", "Artifact kind.", type=options.EnumChoice(supply_chain_pb2.ArtifactKind), required=True)
@option(
    "--component NAME",
    "Component name, such as souverix-rempart. For host firmware, use the hardware model.",
    required=True,
)
@option(
    "--component-version VERSION",
    "Component version, exactly as it appears in the nodes' desired state.",
    "version",
    required=True,
)
@option("--digest DIGEST", "Payload digest (sha256:HEX), for registering the artifact without uploading its payload.")
@option("--payload FILE", "Payload file to upload. Data that the controller already has is skipped.")
@option(
    "--platform ARCH[/MODEL]=FILE",
    "Payload for one architecture, such as amd64 or arm64, optionally limited to one hardware model. Repeatable.",
    "platform_files",
    multiple=True,
)
@option("--no-upload", "Record the payload's digest without uploading the payload.")
@irreversible_reason_option
@option("--purl PURL", "Package URL of the payload.")
@option("--payload-uri URI", "URI from which the payload can be downloaded.")
@option("--sbom FILE", "SBOM to upload, in CycloneDX or SPDX 2.3 JSON format.", "sbom_file")
@option(
    "--envelope FILE",
    "A DSSE envelope in JSON, or a Sigstore bundle that contains one. Repeatable.",
    "documents",
    multiple=True,
    type=read_file,
)
@option(
    "--payload-signature FILE",
    "The publisher's signature over the payload: `openssl dgst -sha256 -sign` output (raw or base64) "
    "or a `cosign sign-blob` bundle.",
    "signature",
    type=read_file,
)
@option("--certificates FILE", "PEM certificates for --payload-signature, in any order.", type=read_certificates)
@option(
    "--expect-file PATH=FILE",
    "Declare that this version installs FILE at PATH, so that attestation accepts the new measurement. Repeatable.",
    "expected_files",
    multiple=True,
)
@option(
    "--expect-agent DIRECTORY",
    "Declare that this version updates the agent to the Python packages in DIRECTORY.",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
)
@option(
    "--expect-register REGISTER=DIGEST",
    "Expected value of another measurement register, such as kernel, once this version is installed. Repeatable.",
    "expected_registers",
    multiple=True,
)
@option(
    "--expect-kernel FILE",
    "A kernel or unified kernel image shipped in this version, for attestation policies that use "
    "--released-kernel. Repeatable.",
    "kernels",
    multiple=True,
)
@option(
    "--expect-boot-loader FILE",
    "An EFI binary that runs before the kernel, such as shim or GRUB, given as a file or as sha256:HEX. Repeatable.",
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
    **option_values: Any,
) -> None:
    """Register an artifact with its signatures and attestations, and show the verification result.

    An artifact is a component version that nodes in its domain and subdomains may run. Its origin is proven by signed
    DSSE envelopes containing in-toto statements, and the domain's supply policy defines the trusted signers. Versions
    are immutable, so different content requires a new version.

    Connect to the controller of the artifact's domain or to an upstream controller. The payload is uploaded to that
    controller, and downstream controllers and nodes fetch it from there.

    The --expect-… options declare the attestation measurements to expect once the version is installed. They require
    the domain-admin role.

    \b
    souverixctl create artifact region-a/gw-2 --kind package --component gw --component-version 2 --payload gw.deb
    """
    if [option_values["digest"], payload, platform_files or None].count(None) != 2:
        raise BadInput("exactly one of --digest, --payload and --platform is required")
    _, domain, _, artifact_id = name.split("/")
    request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=artifact_id)
    spec = request.spec
    apply_options(spec, option_values)
    for document in documents:
        spec.envelopes.append(prepare_envelope(session, document, domain, spec.envelopes))
    if signature:
        spec.payload_signature.signature = extract_signature(signature)
        spec.payload_signature.certificates.extend(certificates or ())
    elif certificates:
        raise BadInput(
            "--certificates requires --payload-signature",
            "to attach certificates to an envelope instead, use `souverixctl create envelope`",
        )
    measurements = compute_expected_measurements(expected_files, expect_agent, expected_registers)
    measurements.kernels.extend(map(measure_kernel, kernels))
    measurements.boot_loaders.extend(map(measure_efi_binary, boot_loaders))
    if measurements.ByteSize():
        spec.measurements.CopyFrom(measurements)
    if sbom_file:
        spec.sbom.CopyFrom(upload_sbom(session, read_sbom_file(sbom_file), domain))
    contents = [(payload, spec)] if payload else [_add_platform(spec, text) for text in platform_files]
    spec.has_templates = {_has_templates(file) for file, _ in contents} == {True}
    for file, content in contents:
        if no_upload or option_values["validate_only"]:
            content.digest = compute_file_digest(file)
        else:
            content.digest = upload_file(session, file, domain).digest
            session.output.note(f"uploaded {file} for {domain} and its subdomains")
    if platform_files:
        platform_index = platform_list(
            (platform_name(entry.platform.architecture, entry.platform.hardware_model), entry.digest)
            for entry in spec.platforms
        )
        spec.digest = sha256_digest(platform_index.encode())
    present_verdict(session, send(session, request, option_values), f"artifact {domain}/{artifact_id} created")


def _has_templates(path: str) -> bool:
    with Path(path).open("rb") as file:
        return bool(read_release_files(file, path).templates)


def _add_platform(spec: artifact_pb2.ArtifactSpec, text: str) -> tuple[str, Any]:
    """Adds a --platform value to `spec`, and returns its file path and the new platform entry. Raises BadInput."""
    name, _, file = text.partition("=")
    architecture, _, model = name.partition("/")
    if not (architecture and file):
        raise BadInput(
            f"invalid --platform {text!r}: expected ARCH[/MODEL]=FILE", "use a value such as arm64=gateway-arm64.tar"
        )
    platform = {"architecture": oci_architecture(architecture), "hardware_model": model}
    return file, spec.platforms.add(platform=platform)


@verbs.create.command("envelope")
@ARTIFACTS.argument
@click.argument("document", metavar="FILE", type=read_file)
@option("--certificates FILE", "PEM certificates, in any order.", type=read_certificates)
@options.change_options
def attach_envelope(session: Session, document: bytes, **option_values: Any) -> None:
    """Attach signed provenance, an SBOM attestation or a verification summary to an artifact.

    FILE is a DSSE envelope or a Sigstore bundle that contains one. To add or renew an existing envelope's certificates,
    attach it again with --certificates.

    \b
    souverixctl create envelope edge-zone-b1/rempart-1-4-7 summary.json
    """
    request = artifact_pb2.AttachEnvelopeRequest(
        envelope=prepare_envelope(session, document, option_values["name"].split("/")[1])
    )
    apply_options(request.envelope, option_values)
    reply = send(session, request, option_values)
    present_verdict(session, reply, f"artifact {scoped_id(reply.artifact)} changed")


@verbs.create.command("content")
@ARTIFACTS.argument
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@options.metadata_reason_option
def upload_content(session: Session, name: str, files: Sequence[str]) -> None:
    """Upload the payloads, SBOMs or envelopes of an existing artifact, for example after a restore has lost them.

    Files are matched by digest. Those that do not belong to the artifact are skipped.

    \b
    souverixctl create content region-a/gw-2 gw.deb gw.cdx.json
    """
    artifact = session.connection.call(artifact_pb2.GetArtifactRequest(name=name)).artifact
    uploaded_files = [file for file in files if _upload_if_referenced(session, artifact, file)]
    if not uploaded_files:
        raise BadInput(
            f"none of the files belongs to artifact {scoped_id(artifact)}",
            f"compare their SHA-256 digests with `souverixctl describe artifact {scoped_id(artifact)}`",
        )
    for file in files:
        outcome = "uploaded" if file in uploaded_files else "skipped, not part of the artifact"
        session.output.note(f"{file}: {outcome}")


def _upload_if_referenced(session: Session, artifact: artifact_pb2.Artifact, file: str) -> bool:
    """Uploads a file if the artifact references its digest. Returns whether the file was uploaded."""
    spec, digest = artifact.spec, compute_file_digest(file)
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
@option("--for-domain DOMAIN", "Verify against this subdomain's supply policy.")
@listing.options()
def verify_artifact(session: Session, **option_values: Any) -> None:
    """Verify an artifact and show the result for each piece of evidence. The result is not stored.

    \b
    souverixctl get verdict region-a/rempart-1-4-7 --for-domain edge-zone-a1
    """
    reply = send(session, artifact_pb2.VerifyArtifactRequest(), option_values)
    present(session, reply, lambda: _show_verdict(session, reply.verdict))


@verbs.get.command("verification-summary")
@ARTIFACTS.argument
@options.out_option
@listing.options(formats=())
def write_summary(session: Session, name: str, path: str) -> None:
    """Export an artifact's signed verification summary.

    The summary is a SLSA VSA in a DSSE envelope, signed by the artifact's controller. Subdomains that have neither the
    SBOM nor the build attestations can attach it as evidence with `create envelope`.

    \b
    souverixctl get verification-summary region-a/rempart-1-4-7 --out summary.json
    """
    _, artifact = ARTIFACTS.fetch(session, name)
    if not artifact.verdict.summary or artifact.verdict_stale:
        raise BadInput(
            f"{options.short_name(name)} has no valid verification summary: its state is "
            f"{_format_verdict_state(artifact.verdict)}",
            f"for details, run: souverixctl get verdict {options.short_name(name)}",
        )
    if path == "-":
        click.echo(artifact.verdict.summary.decode())
    else:
        Path(path).write_bytes(artifact.verdict.summary)
        session.output.note(f"signed by {artifact.verdict.verifier}, written to {path}")


def upload_sbom(session: Session, document: bytes, domain: str) -> observation_pb2.BlobRef:
    """Uploads an SBOM to the controller, which validates it. Raises ApiError."""
    reply = session.connection.call(partial(_iter_upload_requests, artifact_pb2.UploadSbomRequest, document, domain))
    return reply.sbom


def prepare_envelope(
    session: Session, document: bytes, domain: str, existing_envelopes: Iterable[artifact_pb2.SignedEnvelope] = ()
) -> artifact_pb2.SignedEnvelope:
    """Wraps `document` in a `SignedEnvelope`. Raises ApiError.

    The document is stored inline if the combined size of the document and `existing_envelopes` is within the limit.
    Otherwise the document is uploaded to `domain` as a blob.
    """
    if len(document) + sum(envelope.ByteSize() for envelope in existing_envelopes) <= MAX_ENVELOPE_BYTES:
        return artifact_pb2.SignedEnvelope(document=document)
    return artifact_pb2.SignedEnvelope(blob=_upload_envelope(session, document, domain))


def _upload_envelope(session: Session, document: bytes, domain: str) -> observation_pb2.BlobRef:
    reply = session.connection.call(
        partial(_iter_upload_requests, artifact_pb2.UploadEnvelopeRequest, document, domain)
    )
    return reply.blob


def _iter_upload_requests[Request](
    request_type: Callable[..., Request], document: bytes, domain: str
) -> Iterator[Request]:
    for offset in range(0, len(document), CHUNK_BYTES):
        yield request_type(data=document[offset : offset + CHUNK_BYTES], domain=domain)


def present_verdict(session: Session, reply: Any, outcome: str) -> None:
    """Prints the result of an artifact write, followed by its verification result."""
    present_write(session, reply, outcome)
    if session.output.is_table:
        _show_verdict(session, reply.artifact.verdict)
        if reply.artifact.verdict.state == artifact_pb2.VERIFICATION_STATE_UNSIGNED:
            _show_enforcement(session, reply.artifact.domain)


def _show_enforcement(session: Session, domain: str) -> None:
    """Prints whether a domain deploys artifacts that are not verified."""
    request = artifact_pb2.GetSupplyPolicyRequest(name=f"domains/{domain}/supply-policy")
    with contextlib.suppress(ClientError):  # The write has succeeded, so the command must not fail.
        mode = session.connection.call(request).policy.effective.enforcement
        session.output.line(
            f"{domain} rejects unverified versions, so sign this artifact before you deploy it"
            if mode == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
            else f"{domain} allows unverified versions; to reject them, run: "
            f"souverixctl set supply-policy {domain} --gate enforce"
        )


def _show_verdict(session: Session, verdict: artifact_pb2.ArtifactVerdict) -> None:
    session.output.line(_format_verdict_state(verdict), f"by {verdict.verifier or '(none)'}")
    show_table(session, FINDING_COLUMNS, verdict.findings, "no evidence")


POLICIES = Resource(
    message=artifact_pb2.SupplyPolicy,
    merges_by_field=True,
    noun="supply policy",
    plural="supply policies",
    names="domains/*/supply-policy",
    # An omission must not relax the policy.
    kept_if_omitted=(
        "enforcement",
        "closed",
        "requirements",
        "min_slsa_build_level",
        "severity_limit",
        "pin_rotations",
    ),
    metavar="DOMAIN",
    example="region-a",
    spec_options=(
        option(
            "--gate",
            "What to do if a component's desired version has not passed verification.",
            "enforcement",
            type=options.EnumChoice(artifact_pb2.EnforcementMode),
        ),
        option(
            "--severity-limit",
            "Reject newly declared releases that have a vulnerability above this severity. Active "
            "releases and rollbacks with `rollout undo` are not affected. `critical` disables the "
            "limit.",
            type=click.Choice(("unimportant", "low", "medium", "high", "critical"), case_sensitive=False),
        ),
        option(
            "--allow-unknown-severity",
            "Let vulnerabilities without a severity pass this domain's severity limit.",
            default=None,
        ),
        option(
            "--allow-incomplete-scan",
            "Let releases pass this domain's severity limit even if they cannot be checked completely, "
            "for example because an SBOM, a feed or a package URL is missing.",
            default=None,
        ),
    ),
)
POLICIES.add_describe(
    "A supply policy defines a domain's trusted signers and required evidence. It is combined with "
    "the policies of ancestor domains: the strictest enforcement mode and all requirements apply."
)
add_edit(POLICIES)
POLICIES.add_set(
    "-f supply-policy.yaml",
    """

An omission never relaxes the policy: enforcement, closed, requirements, min_slsa_build_level, severity_limit and
pin_rotations keep their values unless the file has them. To clear one, set it to null.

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


def compute_expected_measurements(
    files: Sequence[str], agent_dir: Path | None, registers: Sequence[str]
) -> attestation_pb2.ExpectedMeasurements:
    """Computes measurements from the --expect-file, --expect-agent and --expect-register values. Raises BadInput."""
    measurements = attestation_pb2.ExpectedMeasurements()
    for text in files:
        path, equals, file = text.partition("=")
        if not (path.startswith("/") and equals):
            raise BadInput(
                f"invalid --expect-file {text!r}: expected PATH=FILE with an absolute PATH",
                "use a value such as /opt/gateway/gateway=build/gateway",
            )
        digest = measure_file(Path(file), path).digest
        if digest == UNREADABLE:
            raise BadInput(f"{file} cannot be read, or is too large to be measured by agents")
        measurements.files.add(name=path, digest=f"sha256:{digest.hex()}")
    if agent_dir is not None:
        agent_measurement = measure_agent_code(agent_dir)
        if not (agent_dir / "souverix" / "node").is_dir():
            raise BadInput(
                f"{agent_dir} does not contain the agent's Python packages",
                "specify the directory that contains `souverix`, such as site-packages",
            )
        measurements.registers.add(register=agent_measurement.name, value=f"sha256:{agent_measurement.value.hex()}")
    for text in registers:
        register, equals, value = text.partition("=")
        if not equals:
            raise BadInput(
                f"invalid --expect-register {text!r}: expected REGISTER=DIGEST", "use a value such as kernel=sha256:…"
            )
        measurements.registers.add(register=register, value=value)
    return measurements


def measure_efi_binary(text: str) -> attestation_pb2.MeasuredPart:
    """Returns the firmware measurement of an EFI program, given its path or digest. Raises BadInput."""
    if text.startswith("sha256:"):
        return attestation_pb2.MeasuredPart(digest=text)
    _, digest = _read_efi_binary(text)
    return attestation_pb2.MeasuredPart(name=Path(text).name, digest=digest)


def measure_kernel(text: str) -> attestation_pb2.DeclaredKernel:
    """Returns a kernel's firmware measurement and what it covers, given its path or digest. Raises BadInput."""
    if text.startswith("sha256:"):
        return attestation_pb2.DeclaredKernel(digest=text)
    image, digest = _read_efi_binary(text)
    sections = list_unified_sections(image)
    return attestation_pb2.DeclaredKernel(
        name=Path(text).name,
        digest=digest,
        embeds_initrd=b".initrd" in sections,
        embeds_command_line=b".cmdline" in sections,
    )


def _read_efi_binary(path: str) -> tuple[bytes, str]:
    """Returns an EFI program's content and Authenticode digest. Raises BadInput."""
    hint = "specify the file that the node boots, such as vmlinuz or grubx64.efi; decompress it first if it is gzipped"
    try:
        image = Path(path).read_bytes()
    except OSError as error:
        raise BadInput(f"failed to read {path}: {error.strerror}", hint) from error
    digest = authenticode_digest(image)
    if digest is None:
        raise BadInput(f"{path} is not a valid EFI binary", hint)
    return image, f"sha256:{digest.hex()}"
