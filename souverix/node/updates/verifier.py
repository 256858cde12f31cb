"""`python -P -m souverix.node.updates.verifier`: verifies the signer pins and a release, then exits.

Reads a JSON `VerifierRequest` from standard input and prints a `VerifierResponse`. Runs as a separate process so that
the updater service does not keep the cryptography libraries in memory. Writes no files and reads no clock.
"""

import base64
import contextlib
import hashlib
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

from souverix.node.updates.records import EffectivePins, Release, Target, VerificationGrade
from souverix.node.updates.verifier_protocol import ReleaseProof, VerifierRequest, VerifierResponse
from souverix.payloads.platforms import oci_architecture, parse_platform_list, platform_name
from souverix.settings.declaration import from_table
from souverix.trust.evidence.documents import read_json
from souverix.trust.evidence.envelopes import (
    MAX_ENVELOPE_BYTES,
    MAX_VALUES,
    is_cosign_signed_by,
    is_envelope_signed_by,
    read_envelope,
    read_statement,
)
from souverix.trust.evidence.keys import PublicKey, is_valid_signature
from souverix.trust.evidence.pins import MAX_ROTATIONS, Pins, apply_rotations, read_pins
from souverix.trust.evidence.release_statements import RELEASE_TYPE, ReleaseStatement, read_release_statement
from souverix.trust.keys import public_key_hash

MAX_DOCUMENTS = 32
"""Maximum number of signed documents checked per release. Valid artifacts have fewer."""

#: Must match the whole document, because the key may have signed unrelated text that contains such a line.
_PLATFORM_LIST = re.compile(r"(sha256:[0-9a-f]{64} .+\n)+")

_MODEL_FILES = ("/sys/class/dmi/id/product_name", "/proc/device-tree/model")


class _Rejected(Exception):
    """The release must not be installed."""


def handle_request(request: VerifierRequest) -> VerifierResponse:
    """Applies key rotations to the pinned signers, then verifies the requested release, if any."""
    try:
        owner_pins = read_pins(request.pins.encode())
    except ValueError as error:
        return VerifierResponse(pins=EffectivePins(is_pinned=True, problem=str(error)))
    rotations = (*request.accepted, *request.offered[:MAX_ROTATIONS])
    pins, applied_rotations = apply_rotations(owner_pins, (rotation.encode(errors="replace") for rotation in rotations))
    effective_pins = EffectivePins(
        is_pinned=pins.covers(request.component),
        name=pins.name,
        generation=pins.generation,
        requires_statement=pins.requires_statement(request.component),
    )
    keys = {name: public_key_hash(key).hex() for name, key in pins.get_signing_keys(request.component).items()}
    result = VerifierResponse(
        pins=effective_pins,
        followed=tuple(rotation.decode() for rotation in applied_rotations),
        key_digests=tuple(keys.values()),
    )
    if request.target is None or not effective_pins.is_pinned:
        return result
    try:
        release = _require_signed_release(request.target, owner_pins.hardware_model)
        proof = _verify_signatures(request, request.target, release, pins)
    except _Rejected as rejection:
        return replace(result, refusal=str(rejection))
    return replace(result, proof=replace(proof, key_digest=keys[proof.signer]))


def _require_signed_release(target: Target, hardware_model: str) -> Release:
    """Returns the target's release if its signed digest covers this machine's payload. Raises `_Rejected`.

    The payload bytes, and the digest chain of an image, are verified later when they are copied.
    """
    release = target.release
    # A signature does not cover the version, and newlines in it could inject fields into the `inspect` output.
    if not target.version.isprintable():
        raise _Rejected("the version contains non-printable characters")
    if not target.payload:
        raise _Rejected("no artifact is registered for the version")
    if release is None or not release.digest or not release.signatures:
        raise _Rejected("the release is not signed")
    if release.image_id or release.digest == target.payload:
        return release
    platform_list = release.platform_list
    digest = f"sha256:{hashlib.sha256(platform_list.encode(errors='replace')).hexdigest()}"
    if release.digest != digest or not _PLATFORM_LIST.fullmatch(platform_list):
        raise _Rejected("the artifact does not match the signed digest")
    architecture, files = oci_architecture(os.uname().machine), parse_platform_list(platform_list)
    platform = platform_name(architecture, hardware_model or _read_hardware_model())
    if target.payload != files.get(platform, files.get(architecture)):
        raise _Rejected(f"the artifact does not match the signed file for platform {platform}")
    return release


def _read_hardware_model() -> str:
    """Returns the hardware model reported by the firmware, or an empty string."""
    for file in _MODEL_FILES:
        with contextlib.suppress(OSError):
            return Path(file).read_text(errors="replace").strip("\0 \n")
    return ""


def _verify_signatures(request: VerifierRequest, target: Target, release: Release, pins: Pins) -> ReleaseProof:
    """Returns the strongest available proof for a release. Raises `_Rejected`."""
    component, keys = request.component, pins.get_signing_keys(request.component)
    documents = list(_decode_documents(release))
    ungraded_proof = ReleaseProof.from_target(target)
    has_run = any(proof.matches(target) for proof in request.recent)
    reason = ""
    statements = _find_statements(documents, release.digest, keys)
    for signer, statement in sorted(statements, key=lambda entry: -entry[1].counter):
        if (statement.component, statement.version) != (component, target.version):
            reason = reason or f"{signer} signed this artifact as {statement.component} {statement.version}"
        elif has_run or max(statement.counter, statement.rollback_from) >= request.highest_counter:
            return replace(ungraded_proof, grade=VerificationGrade.STATEMENT, signer=signer, counter=statement.counter)
        else:
            reason = (
                f"downgrade not allowed: release counter {statement.counter} is below "
                f"{request.highest_counter}; a rollback requires a release that ran on this node "
                "recently, or a release statement that permits it"
            )
    if pins.requires_statement(component):
        raise _Rejected(reason or f"no release statement from a signer pinned for {component}")
    for signer, key in keys.items():
        if any(_signs_digest(document, release.digest, key) for document in documents):
            return replace(ungraded_proof, grade=VerificationGrade.SIGNATURE, signer=signer)
    raise _Rejected(reason or f"no signature from a signer pinned for {component}")


def _decode_documents(release: Release) -> Iterator[bytes]:
    for encoded_document in release.signatures[:MAX_DOCUMENTS]:
        with contextlib.suppress(ValueError):
            yield base64.b64decode(encoded_document)


def _find_statements(
    documents: list[bytes], digest: str, keys: Mapping[str, PublicKey]
) -> Iterator[tuple[str, ReleaseStatement]]:
    """Yields the signer and content of each release statement for `digest` that is signed by one of `keys`."""
    for document in documents:
        with contextlib.suppress(ValueError):
            envelope = read_envelope(document)
            for signer in [name for name, key in keys.items() if is_envelope_signed_by(envelope, key)]:
                statement = read_statement(envelope)
                is_about_digest = digest.removeprefix("sha256:") in statement.subjects
                if is_about_digest and statement.predicate_type == RELEASE_TYPE:
                    yield signer, read_release_statement(statement)


def _signs_digest(document: bytes, digest: str, key: PublicKey) -> bool:
    """Returns whether `document` is a valid file signature or cosign image signature of `digest` by `key`."""
    with contextlib.suppress(ValueError):
        match read_json(document, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES):
            case {"messageSignature": {"signature": str(signature)}}:
                digest_bytes = bytes.fromhex(digest.removeprefix("sha256:"))
                signature_bytes = base64.b64decode(signature)
                return is_valid_signature(key, signature_bytes, digest_bytes, Prehashed(hashes.SHA256()))
    return is_cosign_signed_by(document, digest, key)


if __name__ == "__main__":
    json.dump(asdict(handle_request(from_table(VerifierRequest, json.load(sys.stdin)))), sys.stdout)
