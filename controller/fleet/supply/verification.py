"""Artifact verification results, and the controller keys that sign verification summaries."""

from dataclasses import dataclass, replace
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from souverix.v1 import artifact_pb2


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of verifying an artifact, with the supporting findings."""

    state: int
    findings: tuple[artifact_pb2.Finding, ...]
    fulfilled: frozenset[int]
    slsa_build_level: int
    #: The earliest expiry of the accepted evidence, or None if it does not expire.
    expire_ms: int | None

    def with_finding(self, finding: artifact_pb2.Finding, state: int) -> Verification:
        """Returns a copy with `finding` appended and the state set to `state`."""
        return replace(self, state=state, findings=(*self.findings, finding))


class SummaryKey(NamedTuple):
    """The public key of a controller."""

    controller: str
    key: Ed25519PublicKey
