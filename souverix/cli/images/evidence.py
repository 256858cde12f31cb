"""Collects an image's signatures, attestations and SBOMs. Signatures are verified later, by controllers and nodes."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from cryptography import x509

from souverix.cli.images.source import ImageReader
from souverix.formats import oci
from souverix.trust.certificates import to_der
from souverix.trust.evidence import envelopes
from souverix.trust.evidence.documents import BadDocument

#: Maximum number of signatures, attestations and SBOMs per digest.
MAX_ATTACHMENTS = 256

_SIMPLE_SIGNING = "application/vnd.dev.cosign.simplesigning.v1+json"
_ENVELOPES = ("application/vnd.dsse.envelope.v1+json", "application/vnd.dev.sigstore.bundle")
_SBOM_MEDIA_TYPES = ("application/vnd.cyclonedx+json", "application/spdx+json", "text/spdx+json")
_SBOM_STATEMENTS = (envelopes.CYCLONEDX_TYPE, *envelopes.SPDX_TYPES)


class SignedDocument(NamedTuple):
    """A signed document and its accompanying DER certificates."""

    document: bytes
    certificates: tuple[bytes, ...] = ()


class Sbom(NamedTuple):
    """An SBOM, with its enclosing attestation and self-reported creation time, if available."""

    document: bytes
    attestation: SignedDocument | None = None
    created: str = ""
    #: Whether the image index references the SBOM, in which case an image signature covers it.
    is_in_image: bool = False


@dataclass
class Evidence:
    """The signatures, attestations and SBOMs attached to one digest."""

    signatures: list[SignedDocument] = field(default_factory=list)
    #: Excludes SBOM attestations.
    attestations: list[SignedDocument] = field(default_factory=list)
    #: Sorted with attested SBOMs first, then newest first.
    sboms: list[Sbom] = field(default_factory=list)


def collect_evidence(reader: ImageReader, digest: str, warn: Callable[[str], None]) -> Evidence:
    """Collects the evidence attached to a digest, calling `warn` for each invalid document that is skipped.

    Raises BadInput and InvalidImage.
    """
    layers = list(islice(_find_evidence_layers(reader, digest, warn), MAX_ATTACHMENTS + 1))
    if len(layers) > MAX_ATTACHMENTS:
        raise oci.InvalidImage(f"{digest} has more than {MAX_ATTACHMENTS} signatures and attestations")
    evidence = Evidence()
    for layer in layers:
        try:
            _add_layer(evidence, reader, layer, digest)
        except BadDocument as error:
            warn(f"skipping attachment {layer.digest} of {digest[:19]}: {error}")
    evidence.sboms.sort(key=lambda sbom: (bool(sbom.attestation), sbom.created), reverse=True)
    return evidence


def _find_evidence_layers(reader: ImageReader, digest: str, warn: Callable[[str], None]) -> Iterator[oci.Descriptor]:
    """Yields the layers that contain evidence, including statements that BuildKit lists in the image index."""
    for data in reader.attached(digest):
        try:
            manifest = oci.parse(data)
        except oci.InvalidImage as error:
            warn(f"skipping attachment {oci.compute_digest(data)} of {digest[:19]}: {error}")
            continue
        if isinstance(manifest, oci.Manifest):
            for layer in manifest.layers:
                if layer.media_type.startswith((_SIMPLE_SIGNING, *_ENVELOPES, *_SBOM_MEDIA_TYPES)):
                    yield layer
                elif manifest.artifact_type in _SBOM_MEDIA_TYPES:
                    yield layer._replace(media_type=manifest.artifact_type)
    for entry in reader.entries.values():
        if entry.annotations.get("vnd.docker.reference.digest") == digest:
            listed_manifest = oci.parse(reader.document(entry.digest))
            for layer in listed_manifest.layers if isinstance(listed_manifest, oci.Manifest) else ():
                if layer.annotations.get("in-toto.io/predicate-type") in _SBOM_STATEMENTS:
                    yield layer._replace(media_type=envelopes.PAYLOAD_TYPE)


def _add_layer(evidence: Evidence, reader: ImageReader, layer: oci.Descriptor, digest: str) -> None:
    limit_bytes = envelopes.MAX_ATTESTATION_BYTES
    if layer.size_bytes > limit_bytes:
        raise BadDocument("DOCUMENT_TOO_LARGE", f"the document exceeds {limit_bytes} bytes")
    data = reader.document(layer.digest, layer.size_bytes)
    if layer.media_type.startswith(_SBOM_MEDIA_TYPES):
        evidence.sboms.append(Sbom(data))
        return
    if layer.media_type == envelopes.PAYLOAD_TYPE:
        evidence.sboms.append(_extract_sbom(envelopes.parse_statement(data), None)._replace(is_in_image=True))
        return
    if layer.media_type == _SIMPLE_SIGNING:
        signature = layer.annotations.get("dev.cosignproject.cosign/signature", "")
        data = envelopes.simple_signing_document(data, signature)
    statement = envelopes.read_statement(envelopes.read_envelope(data, limit_bytes))
    # Without this check, anyone with push access could make the artifact fail verification by attaching a trusted
    # signer's statement about a different image.
    if digest.partition(":")[2] not in statement.subjects:
        raise BadDocument("SUBJECT_MISMATCH", "the statement refers to a different image")
    signed_document = SignedDocument(data, _extract_certificates(layer))
    if statement.predicate_type == envelopes.COSIGN_TYPE:
        evidence.signatures.append(signed_document)
    elif statement.predicate_type in _SBOM_STATEMENTS:
        evidence.sboms.append(_extract_sbom(statement, signed_document))
    else:
        evidence.attestations.append(signed_document)


def _extract_sbom(statement: envelopes.Statement, attestation: SignedDocument | None) -> Sbom:
    document = json.dumps(statement.predicate, ensure_ascii=False, separators=(",", ":")).encode()
    match statement.predicate:
        case {"metadata": {"timestamp": str(created)}} | {"creationInfo": {"created": str(created)}}:
            return Sbom(document, attestation, created)
    return Sbom(document, attestation)


def _extract_certificates(layer: oci.Descriptor) -> tuple[bytes, ...]:
    """Returns the signer's certificate chain, which cosign 2 stores in layer annotations."""
    annotation_keys = ("dev.sigstore.cosign/certificate", "dev.sigstore.cosign/chain")
    pem = "\n".join(layer.annotations.get(name, "") for name in annotation_keys).strip()
    try:
        return tuple(map(to_der, x509.load_pem_x509_certificates(pem.encode()))) if pem else ()
    except (ValueError, x509.InvalidVersion) as error:
        raise BadDocument("ENVELOPE_MALFORMED", "the signer's certificates are not valid PEM") from error
