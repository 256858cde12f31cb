"""Reads DSSE envelopes, also those in Sigstore bundles, and the in-toto statements in them. Verifies their signatures.

The signature is verified over the raw payload (DSSE's pre-authentication encoding) before the payload is parsed. Key
ids are only hints, so each trusted key is tried. `verdict.py` decides what a statement means for an artifact.

Verification summaries are statements that somebody has verified an artifact (SLSA VSA v1). A zone that trusts its
region needs neither the SBOM nor the build's attestations: the summary, signed with the region's key, is enough.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

from controller.fleet.supply.certificates import PublicKey
from controller.fleet.supply.documents import BadDocument, read_json
from federation.events.chain import Signer
from souverix.v1 import artifact_pb2

#: Envelopes are stored in the log, with their artifact. Provenance of a build with some hundred materials has 20 KiB.
MAX_ENVELOPE_BYTES: Final = 32 * 1024

#: Most values in one envelope or statement.
MAX_VALUES: Final = 5_000

#: Most signatures in one envelope.
MAX_SIGNATURES: Final = 8

#: Most subjects of one statement.
MAX_SUBJECTS: Final = 256

PAYLOAD_TYPE: Final = "application/vnd.in-toto+json"
STATEMENT_TYPES: Final = ("https://in-toto.io/Statement/v1", "https://in-toto.io/Statement/v0.1")

#: Signatures of whole models (OpenSSF Model Signing). They cover each file that the predicate lists. The subject is the
#: model, with a digest computed from those of the files. It says nothing about files that are packed into one payload.
MODEL_TYPE: Final = "https://model_signing/signature/v1.0"

_SHA256 = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Envelope:
    """An envelope whose signatures are not verified yet."""

    payload_type: str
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


def read_envelope(document: bytes) -> Envelope:
    """Parses an envelope in JSON (DSSE v1), or a Sigstore bundle. Raises `BadDocument`."""
    parsed = read_json(document, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES)
    if not isinstance(parsed, dict):
        raise BadDocument("ENVELOPE_MALFORMED", "an envelope is a JSON object")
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
    message = signed_form(envelope.payload_type, envelope.payload)
    return any(_is_signed(key, each, message) for each in envelope.signatures)


def signed_form(payload_type: str, payload: bytes) -> bytes:
    """Returns the bytes that are signed: DSSE's pre-authentication encoding."""
    kind = payload_type.encode()
    return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)


def verifies(
    key: PublicKey, signature: bytes, data: bytes, algorithm: hashes.HashAlgorithm | Prehashed
) -> bool:
    """Returns whether a key signed data, in a usual scheme of its type."""
    schemes: list[tuple[Any, ...]]
    if isinstance(key, ed25519.Ed25519PublicKey):
        schemes = [()]
    elif isinstance(key, ec.EllipticCurvePublicKey):
        schemes = [(ec.ECDSA(algorithm),)]
    else:
        pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.AUTO)
        schemes = [(pss, algorithm), (padding.PKCS1v15(), algorithm)]
    for scheme in schemes:
        with contextlib.suppress(InvalidSignature):
            key.verify(signature, data, *scheme)
            return True
    return False


def read_statement(envelope: Envelope) -> Statement:
    """Returns the statement in an envelope. Verify its signature first. Raises `BadDocument`."""
    if envelope.payload_type != PAYLOAD_TYPE:
        raise BadDocument(
            "STATEMENT_UNKNOWN",
            f"payload type {envelope.payload_type[:80]!r} is not {PAYLOAD_TYPE}",
        )
    parsed = read_json(envelope.payload, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES)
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


def _is_signed(key: PublicKey, signature: bytes, message: bytes) -> bool:
    """Returns whether a key signed a message. Accepts the schemes of DSSE's own libraries, and those of cosign: SHA-256
    also with P-384, and Ed25519ph, which RFC 8032 separates from plain Ed25519.
    """
    if verifies(key, signature, message, hashes.SHA256()):
        return True
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_p384 = isinstance(key.curve, ec.SECP384R1)
        return is_p384 and verifies(key, signature, message, hashes.SHA384())
    if not isinstance(key, ed25519.Ed25519PublicKey):
        return False
    # Imported on first use, because it would slow down every start.
    from nacl import bindings as sodium
    from nacl.exceptions import CryptoError

    state = sodium.crypto_sign_ed25519ph_state()
    sodium.crypto_sign_ed25519ph_update(state, message)
    try:
        return bool(
            sodium.crypto_sign_ed25519ph_final_verify(state, signature, key.public_bytes_raw())
        )
    except CryptoError:
        return False


def _decoded(text: Any) -> bytes:
    """Decodes base64, standard or URL-safe (DSSE allows both), with or without line breaks. Raises `BadDocument`."""
    if not isinstance(text, str):
        raise BadDocument("ENVELOPE_MALFORMED", "payload and signatures are base64 texts")
    try:
        standard = "".join(text.split()).replace("-", "+").replace("_", "/")
        return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadDocument("ENVELOPE_MALFORMED", "payload or signature is no base64") from error


SUMMARY_TYPE: Final = "https://slsa.dev/verification_summary/v1"

#: SLSA's names for levels, and our names for requirements that SLSA does not have.
_LEVEL: Final = "SLSA_BUILD_LEVEL_"
_REQUIREMENT_LEVELS: Final = {
    artifact_pb2.REQUIREMENT_SIGNATURE: "SOUVERIX_SIGNATURE",
    artifact_pb2.REQUIREMENT_PROVENANCE: "SOUVERIX_PROVENANCE",
    artifact_pb2.REQUIREMENT_SBOM: "SOUVERIX_SBOM",
}

#: Most levels in one summary.
MAX_LEVELS: Final = 64


@dataclass(frozen=True, slots=True)
class Summary:
    """The content of a summary."""

    passed: bool
    fulfilled: frozenset[int]
    slsa_build_level: int
    #: When the summary expires. None: never.
    expire_ms: int | None
    #: The policy that was applied, and its trust digest without "sha256:".
    policy_uri: str
    policy_digest: str


def resource_uri(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns the resource that a summary is about: the package URL, or a URI of our own if the artifact has none."""
    return spec.purl or f"souverix:{spec.component}@{spec.version}"


def sign_summary(
    spec: artifact_pb2.ArtifactSpec,
    verdict: artifact_pb2.ArtifactVerdict,
    policy_uri: str,
    signer: Signer,
) -> bytes:
    """Returns the verdict on a verified artifact as a signed summary: a DSSE envelope in JSON."""
    levels = [_REQUIREMENT_LEVELS[each] for each in verdict.fulfilled]
    levels.append(f"{_LEVEL}{verdict.slsa_build_level}")
    predicate: dict[str, Any] = {
        "verifier": {"id": f"souverix:controllers/{verdict.verifier}"},
        "timeVerified": verdict.verify_time.ToJsonString(),
        "resourceUri": resource_uri(spec),
        "policy": {"uri": policy_uri, "digest": {"sha256": verdict.trust_digest.partition(":")[2]}},
        "verificationResult": "PASSED",
        "verifiedLevels": levels,
        "slsaVersion": "1.0",
    }
    if verdict.HasField("expire_time"):
        predicate["souverixExpireTime"] = verdict.expire_time.ToJsonString()
    statement = {
        "_type": STATEMENT_TYPES[0],
        "subject": [{"name": spec.component, "digest": {"sha256": spec.digest.partition(":")[2]}}],
        "predicateType": SUMMARY_TYPE,
        "predicate": predicate,
    }
    payload = json.dumps(statement, sort_keys=True, separators=(",", ":")).encode()
    signature = signer.sign(signed_form(PAYLOAD_TYPE, payload))
    envelope = {
        "payload": base64.b64encode(payload).decode(),
        "payloadType": PAYLOAD_TYPE,
        "signatures": [{"keyid": signer.key_id, "sig": base64.b64encode(signature).decode()}],
    }
    return json.dumps(envelope, separators=(",", ":")).encode()


def read_summary(statement: Statement, spec: artifact_pb2.ArtifactSpec) -> Summary:
    """Reads a summary of an artifact. Raises `BadDocument` if it is malformed or about another resource."""
    predicate = statement.predicate
    levels = predicate.get("verifiedLevels", [])
    if not isinstance(levels, list) or len(levels) > MAX_LEVELS:
        raise BadDocument(
            "STATEMENT_MALFORMED", f"verifiedLevels are a list of {MAX_LEVELS} at most"
        )
    if predicate.get("resourceUri") not in (resource_uri(spec), spec.purl or None):
        raise BadDocument("RESOURCE_MISMATCH", f"it is not about {resource_uri(spec)}")
    level = max(_levels(levels), default=0)
    fulfilled = {each for each, level_name in _REQUIREMENT_LEVELS.items() if level_name in levels}
    fulfilled.add(artifact_pb2.REQUIREMENT_SIGNATURE)
    if level > 0:
        fulfilled.add(artifact_pb2.REQUIREMENT_PROVENANCE)
    return Summary(
        predicate.get("verificationResult") == "PASSED",
        frozenset(fulfilled),
        level,
        _expire_ms(predicate.get("souverixExpireTime")),
        *_policy(predicate.get("policy")),
    )


def _policy(value: Any) -> tuple[str, str]:
    policy = value if isinstance(value, dict) else {}
    digest = policy.get("digest")
    sha256 = digest.get("sha256") if isinstance(digest, dict) else None
    return str(policy.get("uri", "")), str(sha256 or "")


def _levels(names: Iterable[Any]) -> Iterable[int]:
    for level_name in names:
        if isinstance(level_name, str) and level_name.startswith(_LEVEL):
            number = level_name[len(_LEVEL) :]
            if number in ("0", "1", "2", "3", "4"):
                yield int(number)


def _expire_ms(text: Any) -> int | None:
    if text is None:
        return None
    try:
        parsed = datetime.fromisoformat(text) if isinstance(text, str) else None
    except ValueError:
        parsed = None
    if parsed is None or parsed.tzinfo is None:
        raise BadDocument("STATEMENT_MALFORMED", "souverixExpireTime is no time of RFC 3339")
    return int(parsed.astimezone(UTC).timestamp() * 1000)
