"""What the evidence of an artifact has proved so far, for each of its platforms. `verdict.py` fills it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from controller.fleet.supply.platforms import format_platform, release_contents, select_sbom
from controller.fleet.supply.trust import Signer, SupplyTrust
from controller.fleet.supply.verification import SummaryKey
from souverix.trust.evidence.envelopes import (
    Statement,
)
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2


@dataclass(slots=True)
class Proved:
    """What some evidence proves."""

    requirements: frozenset[int] = frozenset()
    level: int = 0
    #: True: a verifier has proved it, with whichever SBOMs the contents have.
    is_summary: bool = False


class Subject(NamedTuple):
    """What a statement can be about: the whole release, or its content for one platform."""

    #: The contents that it stands for, as positions in `release_contents`.
    positions: Sequence[int]
    sbom: observation_pb2.BlobRef
    #: Empty: it is the whole release.
    platform: str = ""


@dataclass(slots=True)
class Evaluation:
    """The state of one evaluation."""

    spec: artifact_pb2.ArtifactSpec
    trust: SupplyTrust
    #: The artifact's SBOMs and large envelopes that are stored here, by digest.
    blobs: Mapping[str, bytes]
    now_ms: int
    summary_keys: Sequence[SummaryKey]
    policies: Mapping[str, str]
    valid_sboms: set[str] = field(default_factory=set)
    findings: list[artifact_pb2.Finding] = field(default_factory=list)
    #: What is proved for each content, by its position.
    proved: dict[int, Proved] = field(default_factory=dict)
    ends: list[int] = field(default_factory=list)

    def reject(self, evidence: str, reason: str, message: str, signer: str = "") -> None:
        """Records why some evidence does not count."""
        self.findings.append(
            artifact_pb2.Finding(evidence=evidence, reason=reason, message=message, signer=signer)
        )

    def accept(
        self,
        evidence: str,
        signed: str,
        proofs: Sequence[tuple[Subject, Proved]],
        ends: Sequence[int | None],
    ) -> None:
        """Records what some evidence proves, and the times at which that ends."""
        platforms = ", ".join(subject.platform for subject, _ in proofs)
        requirements = {each for _, proved in proofs for each in proved.requirements}
        scope = f", for {platforms[:200]}" if platforms else ""
        self.findings.append(
            artifact_pb2.Finding(
                evidence=evidence,
                valid=True,
                reason="VALID",
                message=f"signed by {signed}{scope}" if signed else "valid",
                signer=signed,
                proves=sorted(requirements),  # type: ignore[arg-type]
            )
        )
        for subject, proved in proofs:
            for position in subject.positions:
                self._add(position, subject, proved)
        self.ends.extend(end for end in ends if end is not None)

    def _add(self, position: int, subject: Subject, proved: Proved) -> None:
        requirements, before = proved.requirements, self.proved.get(position, Proved())
        if (
            not proved.is_summary
            and self.sbom_of(release_contents(self.spec)[position]) != subject.sbom
        ):
            requirements -= {artifact_pb2.REQUIREMENT_SBOM}
        level = max(before.level, proved.level)
        self.proved[position] = Proved(before.requirements | requirements, level)

    def sbom_of(self, content: release_pb2.PlatformContent) -> observation_pb2.BlobRef:
        """Returns the SBOM that holds for a content. It is empty if there is none."""
        return select_sbom(self.spec, content)

    def subjects_of(self, statement: Statement) -> list[Subject]:
        """Returns the whole release if a statement names it, and otherwise the contents that it names."""
        if self.digest in statement.subjects:
            return [self.whole]
        return [
            Subject([position], self.sbom_of(content), format_platform(content.platform))
            for position, content in enumerate(self.spec.platforms)
            if content.digest.partition(":")[2] in statement.subjects
        ]

    @property
    def whole(self) -> Subject:
        """The whole release."""
        contents = release_contents(self.spec)
        is_single = contents[0].digest == self.spec.digest
        return Subject(
            range(len(contents)), self.sbom_of(contents[0]) if is_single else self.spec.sbom
        )

    @property
    def digest(self) -> str:
        """SHA-256 of the payload, in hexadecimal."""
        return self.spec.digest.partition(":")[2]

    @property
    def usable_signers(self) -> list[Signer]:
        """The signers that are trusted for the component now."""
        return [s for s in self.trust.signers if s.speaks_for(self.spec.component, self.now_ms)]
