"""Accumulates the requirements that an artifact's evidence proves, per platform. Used by `verdict.py`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from controller.fleet.supply.platforms import format_platform, release_contents, select_sbom
from controller.fleet.supply.trust import Signer, SupplyTrust
from controller.fleet.supply.verification import SummaryKey
from souverix.trust.evidence.envelopes import Statement
from souverix.v1 import artifact_pb2, observation_pb2, release_pb2


@dataclass(slots=True)
class EvidenceProof:
    """The requirements and SLSA build level that evidence establishes."""

    requirements: frozenset[int] = frozenset()
    level: int = 0
    #: Whether the proof comes from a verification summary, which covers every platform's SBOM.
    is_summary: bool = False


class EvidenceSubject(NamedTuple):
    """The subject of an attestation: either the whole release or one platform's content."""

    #: The covered platforms, as indices into `release_contents`.
    positions: Sequence[int]
    sbom: observation_pb2.BlobRef
    #: Empty for the whole release.
    platform: str = ""


@dataclass(slots=True)
class ArtifactEvaluation:
    """The inputs and intermediate results of verifying one artifact."""

    spec: artifact_pb2.ArtifactSpec
    trust: SupplyTrust
    #: The artifact's locally stored SBOMs and large envelopes, keyed by digest.
    blobs: Mapping[str, bytes]
    now_ms: int
    summary_keys: Sequence[SummaryKey]
    policies: Mapping[str, str]
    valid_sboms: set[str] = field(default_factory=set)
    findings: list[artifact_pb2.Finding] = field(default_factory=list)
    #: The accumulated proof for each platform, keyed by its index in `release_contents`.
    proofs: dict[int, EvidenceProof] = field(default_factory=dict)
    expiry_times_ms: list[int] = field(default_factory=list)

    def reject(self, evidence: str, reason: str, message: str, signer: str = "") -> None:
        """Records a finding that explains why evidence was rejected.

        Args:
            evidence: The spec field that contains the evidence, such as "envelopes[0]".
            reason: A machine-readable reason, such as "SIGNER_UNKNOWN".
            message: The explanation shown to users.
            signer: The signer's name, if known.
        """
        self.findings.append(artifact_pb2.Finding(evidence=evidence, reason=reason, message=message, signer=signer))

    def accept(
        self,
        evidence: str,
        signer: str,
        proofs: Sequence[tuple[EvidenceSubject, EvidenceProof]],
        expiry_times_ms: Sequence[int | None],
    ) -> None:
        """Records valid evidence and the requirements that it proves.

        Args:
            evidence: The spec field that contains the evidence, such as "envelopes[0]".
            signer: The signer's name. Empty for unsigned evidence, such as an SBOM.
            proofs: The proof for each subject of the evidence.
            expiry_times_ms: Unix times at which the evidence expires. None entries are ignored.
        """
        platforms = ", ".join(subject.platform for subject, _ in proofs)
        requirements = {requirement for _, proof in proofs for requirement in proof.requirements}
        scope = f", for {platforms[:200]}" if platforms else ""
        self.findings.append(
            artifact_pb2.Finding(
                evidence=evidence,
                valid=True,
                reason="VALID",
                message=f"signed by {signer}{scope}" if signer else "valid",
                signer=signer,
                proves=sorted(requirements),  # type: ignore[arg-type]
            )
        )
        for subject, proof in proofs:
            for position in subject.positions:
                self._add_proof(position, subject, proof)
        self.expiry_times_ms.extend(time_ms for time_ms in expiry_times_ms if time_ms is not None)

    def _add_proof(self, position: int, subject: EvidenceSubject, proof: EvidenceProof) -> None:
        requirements, previous_proof = proof.requirements, self.proofs.get(position, EvidenceProof())
        if not proof.is_summary and self.platform_sbom(release_contents(self.spec)[position]) != subject.sbom:
            requirements -= {artifact_pb2.REQUIREMENT_SBOM}
        level = max(previous_proof.level, proof.level)
        self.proofs[position] = EvidenceProof(previous_proof.requirements | requirements, level)

    def platform_sbom(self, content: release_pb2.PlatformContent) -> observation_pb2.BlobRef:
        """Returns the SBOM for a platform's content, or an empty reference if there is none."""
        return select_sbom(self.spec, content)

    def match_subjects(self, statement: Statement) -> list[EvidenceSubject]:
        """Returns the whole release if the statement lists its digest, and otherwise the platforms that it lists."""
        if self.digest in statement.subjects:
            return [self.whole_release]
        return [
            EvidenceSubject([position], self.platform_sbom(content), format_platform(content.platform))
            for position, content in enumerate(self.spec.platforms)
            if content.digest.partition(":")[2] in statement.subjects
        ]

    @property
    def whole_release(self) -> EvidenceSubject:
        """The subject that represents the whole release."""
        contents = release_contents(self.spec)
        is_single = contents[0].digest == self.spec.digest
        return EvidenceSubject(range(len(contents)), self.platform_sbom(contents[0]) if is_single else self.spec.sbom)

    @property
    def digest(self) -> str:
        """SHA-256 of the payload, in hexadecimal."""
        return self.spec.digest.partition(":")[2]

    @property
    def usable_signers(self) -> list[Signer]:
        """The signers that are currently trusted for the artifact's component."""
        return [signer for signer in self.trust.signers if signer.is_trusted_for(self.spec.component, self.now_ms)]
