"""Pinned signers, and requests to a node's release verifier."""

import base64
from typing import Any

from souverix.node.updates.records import Release, Target, VerificationGrade
from souverix.node.updates.verifier import handle_request
from souverix.node.updates.verifier_protocol import VerifierRequest, VerifierResponse
from souverix.trust.documents import sha256_digest
from tests.support.builders.signers import Signer, pins_text

BUILD, VENDOR, STRANGER = map(Signer, ("build", "vendor", "stranger"))
SECTIONS = (BUILD.pinned("app", "tool"), VENDOR.pinned("modem"))
PINS, DEMANDING = pins_text(*SECTIONS), pins_text(*SECTIONS, require_statement=["app"])
DIGEST, OTHER = sha256_digest(b"2.0"), sha256_digest(b"other")


def signed_target(*documents: bytes, payload: str = DIGEST, **release: Any) -> Target:
    signatures = tuple(base64.b64encode(document).decode() for document in documents)
    release = {"digest": DIGEST, "signatures": signatures, **release}
    return Target(version="2.0", payload=payload, release=Release(**release))


def call_verifier(desired: Target, text: str = PINS, component: str = "app", **ledger: Any) -> VerifierResponse:
    return handle_request(VerifierRequest(component=component, pins=text, target=desired, **ledger))


def grade_of(found: VerifierResponse) -> tuple[VerificationGrade, str, int]:
    assert found.proof is not None, found
    return found.proof.grade, found.proof.signer, found.proof.counter
