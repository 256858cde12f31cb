"""Parses software signatures and attestations, and verifies their signatures.

Two formats are supported, and both are represented as an `Envelope` containing a `Statement`:

- A DSSE envelope with an in-toto statement, optionally inside a Sigstore bundle. All attestations and cosign 3 image
  signatures use this format.
- A "simple signing" document from cosign 2 (containers-signature(5)), as printed by `cosign download signature`.

Signatures are verified over the raw payload. Key IDs are only hints, so every trusted key is tried.
"""

import base64
import binascii
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from souverix.formatting import quote_truncated
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.keys import PublicKey, is_signed

#: Envelopes are stored in the event log with their artifact. Provenance with a few hundred materials is about 20 KiB.
MAX_ENVELOPE_BYTES: Final = 32 * 1024

#: Maximum size of an envelope that is stored as a blob. Enough for a base64-encoded 8 MiB SBOM.
MAX_ATTESTATION_BYTES: Final = 12 * 1024 * 1024

#: Maximum number of JSON values per envelope.
MAX_VALUES: Final = 5_000

#: Maximum number of JSON values per statement. Higher than the limit for an SBOM.
MAX_STATEMENT_VALUES: Final = 1_100_000

#: Maximum number of signatures per envelope.
MAX_SIGNATURES: Final = 8

#: Maximum number of subjects per statement.
MAX_SUBJECTS: Final = 256

PAYLOAD_TYPE: Final = "application/vnd.in-toto+json"
STATEMENT_TYPES: Final = ("https://in-toto.io/Statement/v1", "https://in-toto.io/Statement/v0.1")

#: The predicate type of a cosign image signature, whose predicate is empty.
COSIGN_TYPE: Final = "https://sigstore.dev/cosign/sign/v1"

#: The predicate types for SBOMs.
CYCLONEDX_TYPE: Final = "https://cyclonedx.org/bom"
SPDX_TYPES: Final = ("https://spdx.dev/Document", "https://spdx.dev/Document/v2.3")

#: The predicate type for OpenSSF Model Signing. The signature covers each file listed in the predicate, and the
#: subject's digest is derived from the file digests. It cannot verify files that are packed into a single payload.
MODEL_TYPE: Final = "https://model_signing/signature/v1.0"

_SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Envelope:
    """An envelope whose signatures are not verified yet."""

    #: The DSSE payload type, or None for simple signing.
    payload_type: str | None
    payload: bytes
    signatures: tuple[bytes, ...]
    #: The DER certificates from the Sigstore bundle, starting with the signer's.
    certificates: tuple[bytes, ...] = ()


class Statement(NamedTuple):
    """An in-toto statement, which makes a claim about a set of digests."""

    predicate_type: str
    predicate: dict[str, Any]
    #: The subjects' SHA-256 digests in hexadecimal.
    subjects: frozenset[str]
    #: Whether the statement also covers content without a usable SHA-256 digest, which could be any payload.
    has_unknown_subjects: bool


def is_cosign_signature(document: bytes, digest: str) -> bool:
    """Returns whether a document claims to be a cosign signature for a digest. Attestations do not qualify."""
    try:
        statement = read_statement(read_envelope(document))
    except BadDocument:
        return False
    is_about_digest = digest in (f"sha256:{subject}" for subject in statement.subjects)
    return statement.predicate_type == COSIGN_TYPE and is_about_digest


def is_cosign_signed_by(document: bytes, digest: str, key: PublicKey) -> bool:
    """Returns whether a document is a valid cosign 2 or cosign 3 signature of `digest` by `key`."""
    try:
        return is_envelope_signed_by(read_envelope(document), key) and is_cosign_signature(document, digest)
    except BadDocument:
        return False


def simple_signing_document(payload: bytes, base64_signature: str) -> bytes:
    """Combines a cosign 2 payload and its signature into one JSON document."""
    members = {"Base64Signature": base64_signature, "Payload": base64.b64encode(payload).decode()}
    return json.dumps(members, separators=(",", ":")).encode()


def read_envelope(document: bytes, max_bytes: int = MAX_ENVELOPE_BYTES) -> Envelope:
    """Parses a JSON DSSE envelope, a Sigstore bundle or a cosign 2 signature. Raises `BadDocument`."""
    envelope_json = read_json(document, max_bytes=max_bytes, max_values=MAX_VALUES)
    if not isinstance(envelope_json, dict):
        raise BadDocument("ENVELOPE_MALFORMED", "the envelope must be a JSON object")
    if "Base64Signature" in envelope_json:
        return Envelope(
            None, _decode_base64(envelope_json.get("Payload")), (_decode_base64(envelope_json["Base64Signature"]),)
        )
    certificates: tuple[bytes, ...] = ()
    if "dsseEnvelope" in envelope_json:
        certificates = tuple(_bundle_certificates(envelope_json.get("verificationMaterial")))
        envelope_json = envelope_json["dsseEnvelope"]
        if not isinstance(envelope_json, dict):
            raise BadDocument("ENVELOPE_MALFORMED", "the bundle's dsseEnvelope must be a JSON object")
    elif "messageSignature" in envelope_json:
        raise BadDocument(
            "ENVELOPE_MALFORMED",
            "this Sigstore bundle contains a message signature instead of a statement; attach it as "
            "the artifact's payload signature",
        )
    payload_type, signatures = envelope_json.get("payloadType"), envelope_json.get("signatures")
    if not isinstance(payload_type, str) or not isinstance(signatures, list):
        raise BadDocument("ENVELOPE_MALFORMED", "the envelope must have a payloadType and signatures")
    if not 1 <= len(signatures) <= MAX_SIGNATURES:
        raise BadDocument("ENVELOPE_MALFORMED", f"the envelope must have 1 to {MAX_SIGNATURES} signatures")
    encoded_signatures = [entry.get("sig") if isinstance(entry, dict) else None for entry in signatures]
    return Envelope(
        payload_type,
        _decode_base64(envelope_json.get("payload")),
        tuple(_decode_base64(signature) for signature in encoded_signatures),
        certificates,
    )


def is_envelope_signed_by(envelope: Envelope, key: PublicKey) -> bool:
    """Returns whether any of the envelope's signatures is valid for `key`."""
    message = envelope.payload
    if envelope.payload_type is not None:
        message = encode_pae(envelope.payload_type, message)
    return any(is_signed(key, signature, message) for signature in envelope.signatures)


def encode_pae(payload_type: str, payload: bytes) -> bytes:
    """Returns the DSSE pre-authentication encoding (PAE), which is the message that gets signed."""
    kind = payload_type.encode()
    return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)


def read_statement(envelope: Envelope) -> Statement:
    """Parses an envelope's statement, which is untrusted until the signature is verified. Raises `BadDocument`."""
    if envelope.payload_type is None:
        return _simple_signing_statement(envelope.payload)
    if envelope.payload_type != PAYLOAD_TYPE:
        raise BadDocument(
            "STATEMENT_UNKNOWN",
            f"unsupported payload type {quote_truncated(envelope.payload_type)}: expected {PAYLOAD_TYPE}",
        )
    return parse_statement(envelope.payload)


def parse_statement(payload: bytes) -> Statement:
    """Parses an in-toto statement. Raises `BadDocument`."""
    statement_json = read_json(payload, max_bytes=MAX_ATTESTATION_BYTES, max_values=MAX_STATEMENT_VALUES)
    if not isinstance(statement_json, dict) or statement_json.get("_type") not in STATEMENT_TYPES:
        raise BadDocument("STATEMENT_UNKNOWN", "the payload is not an in-toto v1 or v0.1 statement")
    predicate_type, predicate = statement_json.get("predicateType"), statement_json.get("predicate", {})
    subjects = statement_json.get("subject")
    if not isinstance(predicate_type, str) or not isinstance(predicate, dict):
        raise BadDocument("STATEMENT_MALFORMED", "the statement must have a predicateType and a predicate")
    if not isinstance(subjects, list) or not 1 <= len(subjects) <= MAX_SUBJECTS:
        raise BadDocument("STATEMENT_MALFORMED", f"the statement must have 1 to {MAX_SUBJECTS} subjects")
    is_model = predicate_type == MODEL_TYPE
    digests = [*_iter_subject_digests(subjects), *(_model_file_digests(predicate) if is_model else ())]
    sha256_digests = frozenset(digest for digest in digests if digest is not None)
    return Statement(predicate_type, predicate, sha256_digests, is_model or None in digests)


def extract_sha256(digests: Any) -> str | None:
    """Returns the lowercase SHA-256 from an in-toto DigestSet, or None if there is none."""
    value = digests.get("sha256") if isinstance(digests, dict) else None
    digest = value.lower() if isinstance(value, str) else ""
    return digest if _SHA256.fullmatch(digest) else None


def _simple_signing_statement(payload: bytes) -> Statement:
    match read_json(payload, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES):
        case {
            "critical": {"type": "cosign container image signature", "image": {"docker-manifest-digest": str(digest)}}
        }:
            algorithm, _, value = digest.partition(":")
            sha256 = extract_sha256({algorithm: value})
            return Statement(COSIGN_TYPE, {}, frozenset([sha256] if sha256 else []), not sha256)
    raise BadDocument("STATEMENT_UNKNOWN", "the payload is not a cosign image signature")


def _iter_subject_digests(subjects: Iterable[Any]) -> Iterator[str | None]:
    """Yields each subject's SHA-256, or None if it has only other digests, such as SHA-512 or a Git commit."""
    for subject in subjects:
        digest = subject.get("digest") if isinstance(subject, dict) else None
        if not isinstance(digest, dict):
            raise BadDocument("STATEMENT_MALFORMED", "each subject in the statement must have a digest")
        yield extract_sha256(digest)


def _model_file_digests(predicate: dict[str, Any]) -> Iterator[str | None]:
    resources = predicate.get("resources")
    for resource in resources if isinstance(resources, list) else ():
        if isinstance(resource, dict):
            yield extract_sha256({str(resource.get("algorithm")): resource.get("digest")})


def _bundle_certificates(material: Any) -> Iterator[bytes]:
    """Yields a bundle's certificates: a single certificate since version 0.3, and a chain in earlier versions."""
    value = material if isinstance(material, dict) else {}
    chain = value.get("x509CertificateChain")
    entries = chain.get("certificates") if isinstance(chain, dict) else [value.get("certificate")]
    for entry in entries if isinstance(entries, list) else ():
        if isinstance(entry, dict):
            yield _decode_base64(entry.get("rawBytes"))


def _decode_base64(text: Any) -> bytes:
    """Decodes base64, standard or URL-safe (DSSE allows both), with or without line breaks. Raises `BadDocument`."""
    if not isinstance(text, str):
        raise BadDocument("ENVELOPE_MALFORMED", "the payload and signatures must be base64 strings")
    try:
        standard_base64 = "".join(text.split()).replace("-", "+").replace("_", "/")
        return base64.b64decode(standard_base64 + "=" * (-len(standard_base64) % 4), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadDocument("ENVELOPE_MALFORMED", "the payload or a signature is not valid base64") from error
