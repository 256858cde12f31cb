"""Reads signed documents about software, and verifies their signatures.

There are two forms. A DSSE envelope, bare or in a Sigstore bundle, holds an in-toto statement: cosign 3 signs images in
this way, and all attestations have this form. cosign 2 signs a document of "simple signing" (containers-signature(5)),
which is kept as `cosign download signature` prints it. Both are read as an `Envelope` with a `Statement`.

The signature is verified over the raw payload. Key ids are only hints, so each trusted key is tried.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.keys import PublicKey, is_signed

#: Envelopes are stored in the log, with their artifact. Provenance of a build with some hundred materials has 20 KiB.
MAX_ENVELOPE_BYTES: Final = 32 * 1024

#: Largest envelope that is stored as a blob: an attestation with an SBOM of 8 MiB, in base64.
MAX_ATTESTATION_BYTES: Final = 12 * 1024 * 1024

#: Most values in one envelope.
MAX_VALUES: Final = 5_000

#: Most values in one statement: more than an SBOM may have.
MAX_STATEMENT_VALUES: Final = 1_100_000

#: Most signatures in one envelope.
MAX_SIGNATURES: Final = 8

#: Most subjects of one statement.
MAX_SUBJECTS: Final = 256

PAYLOAD_TYPE: Final = "application/vnd.in-toto+json"
STATEMENT_TYPES: Final = ("https://in-toto.io/Statement/v1", "https://in-toto.io/Statement/v0.1")

#: The statement by which cosign signs an image. It has no predicate.
COSIGN_TYPE: Final = "https://sigstore.dev/cosign/sign/v1"

#: Statements whose predicate is an SBOM.
CYCLONEDX_TYPE: Final = "https://cyclonedx.org/bom"
SPDX_TYPES: Final = ("https://spdx.dev/Document", "https://spdx.dev/Document/v2.3")

#: Signatures of whole models (OpenSSF Model Signing). They cover each file that the predicate lists. The subject is the
#: model, with a digest computed from those of the files. It says nothing about files that are packed into one payload.
MODEL_TYPE: Final = "https://model_signing/signature/v1.0"

_SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Envelope:
    """An envelope whose signatures are not verified yet."""

    #: None: it is not DSSE, but simple signing.
    payload_type: str | None
    payload: bytes
    signatures: tuple[bytes, ...]
    #: The certificates of its Sigstore bundle, in DER, the signer's first.
    certificates: tuple[bytes, ...] = ()


class Statement(NamedTuple):
    """An in-toto statement: a claim about some digests."""

    predicate_type: str
    predicate: dict[str, Any]
    #: SHA-256 digests of its subjects, in hexadecimal.
    subjects: frozenset[str]
    #: True: the statement also covers something without a SHA-256 digest, which could be any payload.
    is_vague: bool


def is_cosign_signature(document: bytes, digest: str) -> bool:
    """Returns whether a document claims to be cosign's signature of a digest. An attestation is no signature."""
    try:
        statement = read_statement(read_envelope(document))
    except BadDocument:
        return False
    is_about_digest = digest in (f"sha256:{subject}" for subject in statement.subjects)
    return statement.predicate_type == COSIGN_TYPE and is_about_digest


def cosign_signed(document: bytes, digest: str, key: PublicKey) -> bool:
    """Returns whether a document is cosign's signature of a digest, of either kind, and this key made it."""
    try:
        return signed_by(read_envelope(document), key) and is_cosign_signature(document, digest)
    except BadDocument:
        return False


def simple_signing_document(payload: bytes, base64_signature: str) -> bytes:
    """Returns a signature of cosign 2 as one document."""
    members = {"Base64Signature": base64_signature, "Payload": base64.b64encode(payload).decode()}
    return json.dumps(members, separators=(",", ":")).encode()


def read_envelope(document: bytes, max_bytes: int = MAX_ENVELOPE_BYTES) -> Envelope:
    """Parses a DSSE envelope in JSON, a Sigstore bundle, or a signature of cosign 2. Raises `BadDocument`."""
    parsed = read_json(document, max_bytes=max_bytes, max_values=MAX_VALUES)
    if not isinstance(parsed, dict):
        raise BadDocument("ENVELOPE_MALFORMED", "an envelope is a JSON object")
    if "Base64Signature" in parsed:
        return Envelope(
            None, _decoded(parsed.get("Payload")), (_decoded(parsed["Base64Signature"]),)
        )
    certificates: tuple[bytes, ...] = ()
    if "dsseEnvelope" in parsed:
        certificates = tuple(_certificates(parsed.get("verificationMaterial")))
        parsed = parsed["dsseEnvelope"]
        if not isinstance(parsed, dict):
            raise BadDocument("ENVELOPE_MALFORMED", "the bundle's dsseEnvelope is no JSON object")
    elif "messageSignature" in parsed:
        raise BadDocument(
            "ENVELOPE_MALFORMED",
            "this Sigstore bundle has a signature of the payload itself and no statement: it is to be the artifact's "
            "payload signature",
        )
    payload_type, signatures = parsed.get("payloadType"), parsed.get("signatures")
    if not isinstance(payload_type, str) or not isinstance(signatures, list):
        raise BadDocument("ENVELOPE_MALFORMED", "an envelope has a payloadType and signatures")
    if not 1 <= len(signatures) <= MAX_SIGNATURES:
        raise BadDocument("ENVELOPE_MALFORMED", f"an envelope has 1 to {MAX_SIGNATURES} signatures")
    signed = [each.get("sig") if isinstance(each, dict) else None for each in signatures]
    return Envelope(
        payload_type,
        _decoded(parsed.get("payload")),
        tuple(_decoded(each) for each in signed),
        certificates,
    )


def signed_by(envelope: Envelope, key: PublicKey) -> bool:
    """Returns whether this key made one of the signatures."""
    message = envelope.payload
    if envelope.payload_type is not None:
        message = signed_form(envelope.payload_type, message)
    return any(is_signed(key, each, message) for each in envelope.signatures)


def signed_form(payload_type: str, payload: bytes) -> bytes:
    """Returns the bytes that are signed: DSSE's pre-authentication encoding."""
    kind = payload_type.encode()
    return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)


def read_statement(envelope: Envelope) -> Statement:
    """Returns the statement in an envelope. It counts only if the signature is verified. Raises `BadDocument`."""
    if envelope.payload_type is None:
        return _simple_signing_statement(envelope.payload)
    if envelope.payload_type != PAYLOAD_TYPE:
        raise BadDocument(
            "STATEMENT_UNKNOWN",
            f"payload type {envelope.payload_type[:80]!r} is not {PAYLOAD_TYPE}",
        )
    return parse_statement(envelope.payload)


def parse_statement(payload: bytes) -> Statement:
    """Parses an in-toto statement. Raises `BadDocument`."""
    parsed = read_json(payload, max_bytes=MAX_ATTESTATION_BYTES, max_values=MAX_STATEMENT_VALUES)
    if not isinstance(parsed, dict) or parsed.get("_type") not in STATEMENT_TYPES:
        raise BadDocument("STATEMENT_UNKNOWN", "the payload is no in-toto statement, v1 or v0.1")
    predicate_type, predicate = parsed.get("predicateType"), parsed.get("predicate", {})
    subjects = parsed.get("subject")
    if not isinstance(predicate_type, str) or not isinstance(predicate, dict):
        raise BadDocument("STATEMENT_MALFORMED", "a statement has a predicateType and a predicate")
    if not isinstance(subjects, list) or not 1 <= len(subjects) <= MAX_SUBJECTS:
        raise BadDocument("STATEMENT_MALFORMED", f"a statement has 1 to {MAX_SUBJECTS} subjects")
    is_model = predicate_type == MODEL_TYPE
    digests = [*_digests(subjects), *(_digests_of_files(predicate) if is_model else ())]
    sha256_digests = frozenset(each for each in digests if each is not None)
    return Statement(predicate_type, predicate, sha256_digests, is_model or None in digests)


def sha256_in(digests: Any) -> str | None:
    """Returns the SHA-256 in a map of digests (in-toto's DigestSet), in lower case, or None if it has none."""
    value = digests.get("sha256") if isinstance(digests, dict) else None
    digest = value.lower() if isinstance(value, str) else ""
    return digest if _SHA256.fullmatch(digest) else None


def _simple_signing_statement(payload: bytes) -> Statement:
    match read_json(payload, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES):
        case {
            "critical": {
                "type": "cosign container image signature",
                "image": {"docker-manifest-digest": str(digest)},
            }
        }:
            algorithm, _, value = digest.partition(":")
            sha256 = sha256_in({algorithm: value})
            return Statement(COSIGN_TYPE, {}, frozenset([sha256] if sha256 else []), not sha256)
    raise BadDocument("STATEMENT_UNKNOWN", "the payload is not cosign's signature of an image")


def _digests(subjects: Iterable[Any]) -> Iterator[str | None]:
    """Yields the SHA-256 of each subject. None: it has only other digests, such as a SHA-512 or a git commit."""
    for subject in subjects:
        digest = subject.get("digest") if isinstance(subject, dict) else None
        if not isinstance(digest, dict):
            raise BadDocument("STATEMENT_MALFORMED", "a subject has a digest")
        yield sha256_in(digest)


def _digests_of_files(predicate: dict[str, Any]) -> Iterator[str | None]:
    resources = predicate.get("resources")
    for each in resources if isinstance(resources, list) else ():
        if isinstance(each, dict):
            yield sha256_in({str(each.get("algorithm")): each.get("digest")})


def _certificates(material: Any) -> Iterator[bytes]:
    """Yields the certificates of a bundle. Since version 0.3 a bundle has one certificate; before, it had a chain."""
    value = material if isinstance(material, dict) else {}
    chain = value.get("x509CertificateChain")
    listed = chain.get("certificates") if isinstance(chain, dict) else [value.get("certificate")]
    for each in listed if isinstance(listed, list) else ():
        if isinstance(each, dict):
            yield _decoded(each.get("rawBytes"))


def _decoded(text: Any) -> bytes:
    """Decodes base64, standard or URL-safe (DSSE allows both), with or without line breaks. Raises `BadDocument`."""
    if not isinstance(text, str):
        raise BadDocument("ENVELOPE_MALFORMED", "payload and signatures are base64 texts")
    try:
        standard = "".join(text.split()).replace("-", "+").replace("_", "/")
        return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadDocument("ENVELOPE_MALFORMED", "payload or signature is no base64") from error
