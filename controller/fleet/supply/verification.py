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

    def with_finding(self, finding: artifact_pb2.Finding, state: int) -> Verification:
        """Returns the result with one more finding, and the state that follows from it."""
        return replace(self, state=state, findings=(*self.findings, finding))


class SummaryKey(NamedTuple):
    """The public key of a controller."""

    controller: str
    key: Ed25519PublicKey
