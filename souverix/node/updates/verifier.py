"""`python -P -m souverix.node.updates.verifier`: verifies pins and a release, and ends.

It reads a `Question` in JSON from standard input, and prints an `Answer`. It is a process of its own, because the
updating process would otherwise keep the libraries for signatures in its memory. It writes no file and reads no clock.
"""

from __future__ import annotations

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
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.node.updates.records import Grade, PinsInForce, Release, Target
from souverix.node.updates.verdicts import Answer, Proof, Question
from souverix.payloads.platforms import files_in, oci_architecture, platform_name
from souverix.settings.declaration import from_table
from souverix.trust.evidence.documents import read_json
from souverix.trust.evidence.envelopes import (
    MAX_ENVELOPE_BYTES,
    MAX_VALUES,
    cosign_signed,
    read_envelope,
    read_statement,
    signed_by,
)
from souverix.trust.evidence.keys import PublicKey, verifies
from souverix.trust.evidence.pins import MAX_SUCCESSIONS, Pins, follow, read_pins
from souverix.trust.evidence.release_statements import (
    RELEASE_TYPE,
    ReleaseStatement,
    read_release_statement,
)

MAX_DOCUMENTS = 32
"""Most signed documents of a release that are looked at. An artifact has fewer."""

#: The key may have signed other texts, with such a line among others.
_PLATFORM_LIST = re.compile(r"(sha256:[0-9a-f]{64} .+\n)+")

_MODEL_FILES = ("/sys/class/dmi/id/product_name", "/proc/device-tree/model")


class _Refused(Exception):
    """The release must not be installed. The text says why."""


def answer(question: Question) -> Answer:
    """Follows the successions of the pins, and verifies the question's target if it has one."""
    try:
        own = read_pins(question.pins.encode())
    except ValueError as error:
        return Answer(pins=PinsInForce(is_pinned=True, problem=str(error)))
    successions = (*question.accepted, *question.offered[:MAX_SUCCESSIONS])
    pins, followed = follow(own, (each.encode(errors="replace") for each in successions))
    in_force = PinsInForce(
        is_pinned=pins.covers(question.component),
        name=pins.name,
        generation=pins.generation,
        requires_statement=pins.requires_statement(question.component),
    )
    keys = {name: _digest_of(key) for name, key in pins.keys_for(question.component).items()}
    result = Answer(
        pins=in_force,
        followed=tuple(each.decode() for each in followed),
        key_digests=tuple(keys.values()),
    )
    if question.target is None or not in_force.is_pinned:
        return result
    try:
        release = _signed_release(question.target, own.hardware_model)
        proof = _prove(question, question.target, release, pins)
    except _Refused as refusal:
        return replace(result, refusal=str(refusal))
    return replace(result, proof=replace(proof, key_digest=keys[proof.signer]))


def _digest_of(key: PublicKey) -> str:
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()


def _signed_release(target: Target, hardware_model: str) -> Release:
    """Returns the release of a target if its digest leads to the content for this machine. Raises `_Refused`.

    The content itself is compared with its digest when it is copied. So is the chain from an image's digest.
    """
    release = target.release
    # A signature does not cover the version, and `inspect` would print its lines as measurements.
    if not target.version.isprintable():
        raise _Refused("its version is not printable")
    if not target.payload:
        raise _Refused("it has no content")
    if release is None or not release.digest or not release.signatures:
        raise _Refused("it is not signed")
    if release.image_id or release.digest == target.payload:
        return release
    listed = release.platform_list
    digest = f"sha256:{hashlib.sha256(listed.encode(errors='replace')).hexdigest()}"
    if release.digest != digest or not _PLATFORM_LIST.fullmatch(listed):
        raise _Refused("its content is not the one that its signatures name")
    architecture, files = oci_architecture(os.uname().machine), files_in(listed)
    platform = platform_name(architecture, hardware_model or _model())
    if target.payload != files.get(platform, files.get(architecture)):
        raise _Refused(f"its content is not the one for {platform}")
    return release


def _model() -> str:
    """Returns the model that the firmware tells; empty if it tells none."""
    for file in _MODEL_FILES:
        with contextlib.suppress(OSError):
            return Path(file).read_text(errors="replace").strip("\0 \n")
    return ""


def _prove(question: Question, target: Target, release: Release, pins: Pins) -> Proof:
    """Returns the best proof of a release. Raises `_Refused`."""
    component, keys = question.component, pins.keys_for(question.component)
    documents = list(_documents(release))
    unproved = Proof.of(target)
    has_run = any(each.is_about(target) for each in question.recent)
    reason = ""
    statements = _statements(documents, release.digest, keys)
    for signer, stated in sorted(statements, key=lambda each: -each[1].counter):
        if (stated.component, stated.version) != (component, target.version):
            reason = reason or f"{signer} has signed it as {stated.component} {stated.version}"
        elif has_run or max(stated.counter, stated.rollback_from) >= question.highest_counter:
            return replace(unproved, grade=Grade.STATEMENT, signer=signer, counter=stated.counter)
        else:
            reason = (
                f"its counter {stated.counter} is below {question.highest_counter}, it has not run here lately, and "
                "it has no permission to go back"
            )
    if pins.requires_statement(component):
        raise _Refused(reason or f"it has no statement of a signer who is pinned for {component}")
    for signer, key in keys.items():
        if any(_signs_digest(document, release.digest, key) for document in documents):
            return replace(unproved, grade=Grade.SIGNATURE, signer=signer)
    raise _Refused(reason or f"no signer who is pinned for {component} has signed it")


def _documents(release: Release) -> Iterator[bytes]:
    for encoded in release.signatures[:MAX_DOCUMENTS]:
        with contextlib.suppress(ValueError):
            yield base64.b64decode(encoded)


def _statements(
    documents: list[bytes], digest: str, keys: Mapping[str, PublicKey]
) -> Iterator[tuple[str, ReleaseStatement]]:
    """Yields our statements about a digest that one of the keys has signed, each with its signer."""
    for document in documents:
        with contextlib.suppress(ValueError):
            envelope = read_envelope(document)
            for signer in [name for name, key in keys.items() if signed_by(envelope, key)]:
                statement = read_statement(envelope)
                is_about_digest = digest.removeprefix("sha256:") in statement.subjects
                if is_about_digest and statement.predicate_type == RELEASE_TYPE:
                    yield signer, read_release_statement(statement)


def _signs_digest(document: bytes, digest: str, key: PublicKey) -> bool:
    """Returns whether a document is a key's signature of a digest: cosign's of an image, or one of a file itself."""
    with contextlib.suppress(ValueError):
        match read_json(document, max_bytes=MAX_ENVELOPE_BYTES, max_values=MAX_VALUES):
            case {"messageSignature": {"signature": str(signature)}}:
                hashed = bytes.fromhex(digest.removeprefix("sha256:"))
                raw = base64.b64decode(signature)
                return verifies(key, raw, hashed, Prehashed(hashes.SHA256()))
    return cosign_signed(document, digest, key)


if __name__ == "__main__":
    json.dump(asdict(answer(from_table(Question, json.load(sys.stdin)))), sys.stdout)
