"""The result of verifying an artifact, and the keys that sign summaries of such results."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from souverix.v1 import artifact_pb2


@dataclass(frozen=True, slots=True)
class Verification:
    """The result, and what it is based on."""

    state: int
    findings: tuple[artifact_pb2.Finding, ...]
    fulfilled: frozenset[int]
    slsa_build_level: int
    #: When the first piece of the accepted evidence expires. None: never.
    expire_ms: int | None

    def without_proof(self, reason: str, message: str) -> Verification:
        """Returns the result with a finding that keeps it from being VERIFIED. Other results stay as they are."""
        if self.state != artifact_pb2.VERIFICATION_STATE_VERIFIED:
            return self
        finding = artifact_pb2.Finding(evidence="policy", reason=reason, message=message)
        unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
        return replace(self, state=unverifiable, findings=(*self.findings, finding))


class SummaryKey(NamedTuple):
    """The public key of a controller."""

    controller: str
    key: Ed25519PublicKey
