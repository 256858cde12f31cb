"""Collects the signatures, attestations and SBOMs of an image. It verifies no signature: controllers and nodes do."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from cryptography import x509

from souverix.cli.images.source import Reader
from souverix.formats import oci
from souverix.trust.certificates import to_der
from souverix.trust.evidence import envelopes
from souverix.trust.evidence.documents import BadDocument

#: Most signatures, attestations and SBOMs of one digest that are read.
MAX_PIECES = 256

_SIMPLE_SIGNING = "application/vnd.dev.cosign.simplesigning.v1+json"
_ENVELOPES = ("application/vnd.dsse.envelope.v1+json", "application/vnd.dev.sigstore.bundle")
_SBOMS = ("application/vnd.cyclonedx+json", "application/spdx+json", "text/spdx+json")
_SBOM_STATEMENTS = (envelopes.CYCLONEDX_TYPE, *envelopes.SPDX_TYPES)


class Signed(NamedTuple):
    """A signed document, and the certificates in DER that came beside it."""

    document: bytes
    certificates: tuple[bytes, ...] = ()


class Sbom(NamedTuple):
    """An SBOM, with the attestation that contains it and its time as it states it. Both may be absent."""

    document: bytes
    attestation: Signed | None = None
    created: str = ""
    #: True: the image's index names it, so a signature of the image covers it.
    is_in_image: bool = False


@dataclass
class Evidence:
    """What is attached to one digest."""

    signatures: list[Signed] = field(default_factory=list)
    #: Those that are about something else than SBOMs.
    attestations: list[Signed] = field(default_factory=list)
    #: Attested ones come first, and of those the newest.
    sboms: list[Sbom] = field(default_factory=list)


def evidence_of(reader: Reader, digest: str, warn: Callable[[str], None]) -> Evidence:
    """Returns what is attached to a digest. It warns of what it leaves out. Raises BadInput and InvalidImage."""
    layers = list(islice(_layers(reader, digest, warn), MAX_PIECES + 1))
    if len(layers) > MAX_PIECES:
        raise oci.InvalidImage(f"{digest} has more than {MAX_PIECES} signatures and attestations")
    evidence = Evidence()
    for layer in layers:
        try:
            _add(evidence, reader, layer, digest)
        except BadDocument as error:
            warn(f"{layer.digest} is attached to {digest[:19]}, but is left out: {error}")
    evidence.sboms.sort(key=lambda sbom: (bool(sbom.attestation), sbom.created), reverse=True)
    return evidence


def _layers(reader: Reader, digest: str, warn: Callable[[str], None]) -> Iterator[oci.Descriptor]:
    """Yields the blobs that are evidence. BuildKit lists its statements in the index of the image."""
    for data in reader.attached(digest):
        try:
            manifest = oci.parse(data)
        except oci.InvalidImage as error:
            warn(f"{oci.digest_of(data)} is attached to {digest[:19]}, but is left out: {error}")
            continue
        if isinstance(manifest, oci.Manifest):
            for layer in manifest.layers:
                if layer.media_type.startswith((_SIMPLE_SIGNING, *_ENVELOPES, *_SBOMS)):
                    yield layer
                elif manifest.artifact_type in _SBOMS:
                    yield layer._replace(media_type=manifest.artifact_type)
    for entry in reader.entries.values():
        if entry.annotations.get("vnd.docker.reference.digest") == digest:
            listed = oci.parse(reader.document(entry.digest))
            for layer in listed.layers if isinstance(listed, oci.Manifest) else ():
                if layer.annotations.get("in-toto.io/predicate-type") in _SBOM_STATEMENTS:
                    yield layer._replace(media_type=envelopes.PAYLOAD_TYPE)


def _add(evidence: Evidence, reader: Reader, layer: oci.Descriptor, digest: str) -> None:
    limit_bytes = envelopes.MAX_ATTESTATION_BYTES
    if layer.size_bytes > limit_bytes:
        raise BadDocument("DOCUMENT_TOO_LARGE", f"it has more than {limit_bytes} bytes")
    data = reader.document(layer.digest, layer.size_bytes)
    if layer.media_type.startswith(_SBOMS):
        evidence.sboms.append(Sbom(data))
        return
    if layer.media_type == envelopes.PAYLOAD_TYPE:
        evidence.sboms.append(
            _sbom_in(envelopes.parse_statement(data), None)._replace(is_in_image=True)
        )
        return
    if layer.media_type == _SIMPLE_SIGNING:
        signature = layer.annotations.get("dev.cosignproject.cosign/signature", "")
        data = envelopes.simple_signing_document(data, signature)
    statement = envelopes.read_statement(envelopes.read_envelope(data, limit_bytes))
    # Otherwise whoever can push could copy a trusted signer's statement here, and so make the artifact fail.
    if digest.partition(":")[2] not in statement.subjects:
        raise BadDocument("SUBJECT_MISMATCH", "it is about another image")
    signed = Signed(data, _certificates(layer))
    if statement.predicate_type == envelopes.COSIGN_TYPE:
        evidence.signatures.append(signed)
    elif statement.predicate_type in _SBOM_STATEMENTS:
        evidence.sboms.append(_sbom_in(statement, signed))
    else:
        evidence.attestations.append(signed)


def _sbom_in(statement: envelopes.Statement, attestation: Signed | None) -> Sbom:
    document = json.dumps(statement.predicate, ensure_ascii=False, separators=(",", ":")).encode()
    match statement.predicate:
        case {"metadata": {"timestamp": str(created)}} | {
            "creationInfo": {"created": str(created)}
        }:
            return Sbom(document, attestation, created)
    return Sbom(document, attestation)


def _certificates(layer: oci.Descriptor) -> tuple[bytes, ...]:
    """cosign 2 keeps the signer's certificate and its chain in annotations."""
    names = ("dev.sigstore.cosign/certificate", "dev.sigstore.cosign/chain")
    pem = "\n".join(layer.annotations.get(name, "") for name in names).strip()
    try:
        return tuple(map(to_der, x509.load_pem_x509_certificates(pem.encode()))) if pem else ()
    except (ValueError, x509.InvalidVersion) as error:
        raise BadDocument("ENVELOPE_MALFORMED", "its certificates are not in PEM") from error
