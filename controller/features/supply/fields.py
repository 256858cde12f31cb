"""Stateless validation of artifact and supply policy specs."""

import re
from typing import Final

from controller.features.attestation.api import check_register
from controller.features.supply.sboms.purls import MAX_PURL_BYTES, read_purl
from controller.features.supply.sboms.sbom import MAX_SBOM_BYTES, MEDIA_TYPES
from controller.fleet.attestation.baseline import CONFIGURATION, FILES, MAX_FILES
from controller.fleet.supply.certificates import MAX_CHAIN
from controller.fleet.supply.content_access import get_referenced_blobs
from controller.fleet.supply.platforms import build_platform_list, format_platform, get_required_payloads
from controller.fleet.supply.trust import BadAnchor, read_signer
from controller.rpc.blobs import check_digest
from federation.errors import InvalidField, InvalidWrite
from federation.limits.supply import check_supply_limits
from federation.limits.values import MAX_WORD_BYTES, check_text
from souverix.formatting import quote_truncated
from souverix.payloads.platforms import oci_architecture
from souverix.trust.certificates import MAX_CERTIFICATE_BYTES
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import MAX_ATTESTATION_BYTES, MAX_ENVELOPE_BYTES, read_envelope
from souverix.trust.evidence.pins import MAX_ROTATIONS, read_rotation
from souverix.v1 import artifact_pb2, attestation_pb2, observation_pb2, release_pb2, supply_chain_pb2

#: Maximum number of envelopes per artifact: signatures and summaries, and provenance and SBOM for each platform.
MAX_ENVELOPES: Final = 64

#: Maximum total size of an artifact's SBOMs and large envelopes, which the verifier loads into memory together.
MAX_BLOBS_BYTES: Final = 96 * 1024 * 1024

#: Maximum size of an artifact's inline evidence. It is stored in the event log, where values are limited to 64 KiB.
MAX_EVIDENCE_BYTES: Final = 48 * 1024

#: Maximum size of an artifact's expected measurements (about 60 files). They are copied into each node's baseline.
MAX_MEASUREMENTS_BYTES: Final = 8 * 1024

#: Maximum signature size in bytes: RSA with 8192 bits, the largest accepted key.
MAX_SIGNATURE_BYTES: Final = 1024


#: Maximum number of platforms per release. Docker official images have about eight.
MAX_PLATFORMS: Final = 16

#: Maximum number of payloads per image platform: index, manifest, configuration, and the 128 layers that overlayfs
#: allows.
MAX_PAYLOADS: Final = 131

#: An OCI architecture name with an optional variant.
_ARCHITECTURE_PATTERN: Final = re.compile(r"[a-z0-9]{1,16}(/v[0-9.]{1,4})?")


def check_artifact_spec(spec: artifact_pb2.ArtifactSpec) -> None:
    """Validates an artifact spec. Raises `InvalidWrite` with the name of the invalid field."""
    kinds = supply_chain_pb2.ArtifactKind
    if not spec.kind or spec.kind not in kinds.values():
        kind_names = ", ".join(name for name in kinds.keys()[1:])
        raise InvalidField("spec.kind", f"must be one of {kind_names}")
    for field in ("component", "version"):
        if not getattr(spec, field).strip():
            raise InvalidField(f"spec.{field}", "is required")
        check_text(getattr(spec, field), f"spec.{field}", MAX_WORD_BYTES)
    check_digest(spec.digest, "spec.digest")
    _check_platforms(spec)
    check_text(spec.payload_uri, "spec.payload_uri")
    check_text(spec.irreversible_reason, "spec.irreversible_reason")
    if spec.irreversible_reason.isspace():
        raise InvalidField("spec.irreversible_reason", "must not consist only of whitespace")
    check_text(spec.purl, "spec.purl", MAX_PURL_BYTES)
    if spec.purl and read_purl(spec.purl) is None:
        raise InvalidField(
            "spec.purl",
            f"{quote_truncated(spec.purl)} is not a valid package URL; "
            "expected a value such as pkg:deb/debian/openssl@3.0.11-1",
        )
    if spec.HasField("sbom"):
        _check_sbom(spec.sbom, "spec.sbom")
    for index, content in enumerate(spec.platforms):
        if content.HasField("sbom"):
            _check_sbom(content.sbom, f"spec.platforms[{index}].sbom")
    if spec.HasField("payload_signature"):
        signature = spec.payload_signature
        if not 1 <= len(signature.signature) <= MAX_SIGNATURE_BYTES:
            raise InvalidField("spec.payload_signature.signature", f"must be 1 to {MAX_SIGNATURE_BYTES} bytes long")
        _check_chain(signature, "spec.payload_signature")
    if spec.HasField("measurements"):
        _check_measurements(spec.measurements)
    check_envelopes(spec)


def _check_platforms(spec: artifact_pb2.ArtifactSpec) -> None:
    """Validates an artifact's platforms. Raises `InvalidWrite` with the name of the invalid field."""
    if len(spec.platforms) > MAX_PLATFORMS:
        raise InvalidField("spec.platforms", f"must have at most {MAX_PLATFORMS} platforms")
    names = [format_platform(content.platform) for content in spec.platforms]
    for index, content in enumerate(spec.platforms):
        field = f"spec.platforms[{index}]"
        _check_platform_content(content, field)
        if names.index(names[index]) != index:
            raise InvalidField(f"{field}.platform", f"duplicates platform {names[index]}")
        if bool(content.image_id) != bool(spec.platforms[0].image_id):
            raise InvalidField(f"{field}.image_id", "must be set for all platforms or for none")
        if content.image_id and spec.digest not in get_required_payloads(content):
            raise InvalidField(f"{field}.payloads", "must include the artifact's digest")
    platform_list = build_platform_list(spec)
    if platform_list and spec.digest != (digest := sha256_digest(platform_list.encode())):
        raise InvalidField("spec.digest", f"must be the digest of the platform list, {digest}")


def _check_platform_content(content: release_pb2.PlatformContent, field: str) -> None:
    architecture, model = content.platform.architecture, content.platform.hardware_model
    if not _ARCHITECTURE_PATTERN.fullmatch(architecture) or oci_architecture(architecture) != architecture:
        raise InvalidField(f"{field}.platform.architecture", "must be an OCI architecture name, such as amd64 or arm64")
    check_text(model, f"{field}.platform.hardware_model", MAX_WORD_BYTES)
    if not model.isprintable():
        raise InvalidField(f"{field}.platform.hardware_model", "must be a single line of printable characters")
    check_digest(content.digest, f"{field}.digest")
    if len(content.payloads) > MAX_PAYLOADS:
        raise InvalidField(f"{field}.payloads", f"must have at most {MAX_PAYLOADS} payloads")
    for index, payload in enumerate(content.payloads):
        check_digest(payload.digest, f"{field}.payloads[{index}].digest")
    is_image = bool(content.image_id or content.payloads)
    if is_image and not {content.digest, content.image_id} <= {payload.digest for payload in content.payloads}:
        raise InvalidField(f"{field}.payloads", "must include the image manifest and configuration")


def check_envelopes(spec: artifact_pb2.ArtifactSpec) -> None:
    """Validates an artifact's envelopes, including their number and total size. Raises `InvalidWrite`."""
    if len(spec.envelopes) > MAX_ENVELOPES:
        raise InvalidField("spec.envelopes", f"must have at most {MAX_ENVELOPES} envelopes")
    size = sum(envelope.ByteSize() for envelope in spec.envelopes) + spec.payload_signature.ByteSize()
    if size > MAX_EVIDENCE_BYTES:
        raise InvalidWrite(
            f"the envelopes and signature total {size} bytes, which exceeds the limit of "
            f"{MAX_EVIDENCE_BYTES} per artifact; remove evidence that no policy requires",
            field="spec.envelopes",
        )
    size = sum(blob.size_bytes for blob in get_referenced_blobs(spec))
    if size > MAX_BLOBS_BYTES:
        raise InvalidField("spec", f"references {size} bytes of blobs; at most {MAX_BLOBS_BYTES} are allowed")
    for index, envelope in enumerate(spec.envelopes):
        check_envelope(envelope, f"spec.envelopes[{index}]")


def check_envelope(envelope: artifact_pb2.SignedEnvelope, field: str) -> None:
    """Validates an envelope's format and size, but not its signature. Raises `InvalidWrite`."""
    _check_chain(envelope, field)
    if envelope.HasField("blob"):
        _check_envelope_blob(envelope, field)
        return
    if len(envelope.document) > MAX_ENVELOPE_BYTES:
        raise InvalidField(
            f"{field}.document",
            f"is {len(envelope.document)} bytes; at most {MAX_ENVELOPE_BYTES} are allowed inline, so "
            "use UploadEnvelope",
        )
    try:
        read_envelope(envelope.document)
    except BadDocument as error:
        raise InvalidField(
            f"{field}.document", f"is not a valid JSON DSSE envelope: {error}", document_reason=error.reason
        ) from error


def _check_envelope_blob(envelope: artifact_pb2.SignedEnvelope, field: str) -> None:
    blob = envelope.blob
    if envelope.document:
        raise InvalidField(field, "must set either document or blob, not both")
    check_digest(blob.digest, f"{field}.blob.digest")
    if not 0 < blob.size_bytes <= MAX_ATTESTATION_BYTES:
        raise InvalidField(f"{field}.blob.size_bytes", f"must be between 1 and {MAX_ATTESTATION_BYTES}")
    for index, chunk in enumerate(blob.chunks):
        check_digest(chunk.digest, f"{field}.blob.chunks[{index}].digest")


def check_supply_policy(spec: artifact_pb2.SupplyPolicySpec) -> None:
    """Validates a supply policy spec. Raises `InvalidWrite` with the name of the invalid field."""
    check_supply_limits(spec)
    for index, signer in enumerate(spec.signers):
        try:
            read_signer(signer)
        except BadAnchor as error:
            raise InvalidField(f"spec.signers[{index}]", f"has an invalid trust anchor: {error}") from error
    if len(spec.pin_rotations) > MAX_ROTATIONS:
        raise InvalidField("spec.pin_rotations", f"must have at most {MAX_ROTATIONS} entries")
    for index, document in enumerate(spec.pin_rotations):
        try:
            read_rotation(document)
        except ValueError as error:
            raise InvalidField(f"spec.pin_rotations[{index}]", f"is invalid: {error}") from error


def _check_measurements(measurements: attestation_pb2.ExpectedMeasurements) -> None:
    field = "spec.measurements"
    size = measurements.ByteSize()
    if len(measurements.files) > MAX_FILES or size > MAX_MEASUREMENTS_BYTES:
        raise InvalidField(
            field,
            f"is too large: {len(measurements.files)} files (limit {MAX_FILES}), {size} bytes (limit "
            f"{MAX_MEASUREMENTS_BYTES})",
        )
    for index, file in enumerate(measurements.files):
        if not file.name.startswith("/"):
            problem = f"{quote_truncated(file.name)} is not an absolute path on the node"
            raise InvalidField(f"{field}.files[{index}].name", problem)
        check_digest(file.digest, f"{field}.files[{index}].digest")
    for index, register in enumerate(measurements.registers):
        check_register(register.register, f"{field}.registers[{index}].register")
        if register.register in (FILES, CONFIGURATION):
            problem = (
                "is computed by the controller and cannot be set; list files individually in spec.measurements.files"
            )
            raise InvalidField(f"{field}.registers[{index}].register", problem)
        check_digest(register.value, f"{field}.registers[{index}].value")
    for kind in ("kernels", "boot_loaders"):
        for index, program in enumerate(getattr(measurements, kind)):
            check_digest(program.digest, f"{field}.{kind}[{index}].digest")
    for names in ([entry.name for entry in measurements.files], [entry.register for entry in measurements.registers]):
        if len(set(names)) < len(names):
            raise InvalidField(field, "contains a duplicate file or register")


def _check_sbom(sbom: observation_pb2.BlobRef, field: str) -> None:
    check_digest(sbom.digest, f"{field}.digest")
    if not 0 < sbom.size_bytes <= MAX_SBOM_BYTES:
        raise InvalidField(f"{field}.size_bytes", f"must be between 1 and {MAX_SBOM_BYTES}, got {sbom.size_bytes}")
    if sbom.media_type not in MEDIA_TYPES:
        raise InvalidField(f"{field}.media_type", f"must be {' or '.join(MEDIA_TYPES)}")
    for index, chunk in enumerate(sbom.chunks):
        check_digest(chunk.digest, f"{field}.chunks[{index}].digest")


def _check_chain(signed_message: artifact_pb2.SignedEnvelope | artifact_pb2.PayloadSignature, field: str) -> None:
    if len(signed_message.certificates) > MAX_CHAIN or any(
        len(certificate) > MAX_CERTIFICATE_BYTES for certificate in signed_message.certificates
    ):
        raise InvalidField(
            f"{field}.certificates",
            f"must have at most {MAX_CHAIN} certificates of at most {MAX_CERTIFICATE_BYTES} bytes each",
        )
