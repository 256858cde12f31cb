"""Verifies an artifact's evidence, such as signatures, provenance and SBOMs.

Evidence is accepted only if the domain trusts its signer for that purpose and it identifies the payload by SHA-256. An
artifact is verified only if every requirement is proved for every platform. Any contradictory evidence fails the
artifact, because it indicates a mistake or tampering.

For example, a policy requires provenance, and a release has amd64 and arm64 builds. With provenance for amd64 only, the
release is UNVERIFIABLE. Adding provenance for arm64 makes it VERIFIED. Attaching a trusted signer's attestation for a
different digest makes it FAILED.

The evidence formats are DSSE, in-toto and SLSA. The rules for combining evidence are specific to Souverix.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

from controller.features.supply.evaluation import ArtifactEvaluation, EvidenceProof, EvidenceSubject
from controller.features.supply.sboms.sbom import MAX_SBOM_BYTES, MEDIA_TYPE, read_sbom
from controller.features.supply.sboms.sbom import MAX_VALUES as MAX_SBOM_VALUES
from controller.features.supply.signatures import VerifiedSigner, find_signers
from controller.features.supply.summaries import SUMMARY_TYPE, read_summary
from controller.fleet.supply.trust import UNSUPPORTED_POLICY, Signer, SupplyTrust, is_enforceable
from controller.fleet.supply.verification import SummaryKey, Verification
from souverix.formatting import enum_name
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.envelopes import (
    CYCLONEDX_TYPE,
    MAX_ATTESTATION_BYTES,
    SPDX_TYPES,
    Statement,
    extract_sha256,
    is_envelope_signed_by,
    read_envelope,
    read_statement,
)
from souverix.trust.evidence.keys import PublicKey, is_valid_signature
from souverix.trust.evidence.release_statements import RELEASE_TYPE, read_release_statement
from souverix.v1 import artifact_pb2

PROVENANCE_TYPES: Final = ("https://slsa.dev/provenance/v1", "https://slsa.dev/provenance/v0.2")
REFERENCE_TYPE: Final = "https://in-toto.io/attestation/reference/v0.1"

#: Finding reasons that indicate contradictory rather than missing evidence.
CONTRADICTIONS: Final = frozenset({"SIGNATURE_BROKEN", "SUBJECT_MISMATCH", "SUMMARY_FAILED", "SBOM_MISMATCH"})

_SIGNATURE: Final = artifact_pb2.REQUIREMENT_SIGNATURE
_PROVENANCE: Final = artifact_pb2.REQUIREMENT_PROVENANCE
_SBOM: Final = artifact_pb2.REQUIREMENT_SBOM


def verify_artifact(
    spec: artifact_pb2.ArtifactSpec,
    trust: SupplyTrust,
    blobs: Mapping[str, bytes] | None,
    now_ms: int,
    summary_keys: Sequence[SummaryKey] = (),
    policies: Mapping[str, str] = MappingProxyType({}),
) -> Verification:
    """Evaluates all of an artifact's evidence against a domain's trust policy.

    Args:
        spec: The artifact to verify.
        trust: The domain's trusted signers and requirements.
        blobs: The locally stored blobs that the spec references, keyed by digest.
        now_ms: The Unix time at which signers and certificates must be valid.
        summary_keys: The keys of the domain's controller and its ancestors, whose verification summaries are trusted.
        policies: Those domains' current trust digests, keyed by policy URI. A summary with a different digest is
            outdated.
    """
    evaluation = ArtifactEvaluation(spec, trust, blobs or {}, now_ms, summary_keys, policies)
    if spec.HasField("sbom"):
        _verify_sbom(evaluation, "sbom", spec.sbom.digest)
    for index, content in enumerate(spec.platforms):
        if content.HasField("sbom"):
            _verify_sbom(evaluation, f"platforms[{index}].sbom", content.sbom.digest)
    for index, envelope in enumerate(spec.envelopes):
        _verify_envelope(evaluation, f"envelopes[{index}]", envelope)
    if spec.HasField("payload_signature"):
        _verify_payload_signature(evaluation, spec.payload_signature)
    return _build_verification(evaluation)


def _build_verification(evaluation: ArtifactEvaluation) -> Verification:
    trust, spec = evaluation.trust, evaluation.spec
    proofs = [evaluation.proofs.get(position, EvidenceProof()) for position in evaluation.whole_release.positions]
    met_requirements = frozenset.intersection(*(proof.requirements for proof in proofs))
    level = min(proof.level for proof in proofs)
    unmet_requirements = sorted(trust.requirements - met_requirements)
    if not is_enforceable(trust.requirements):
        evaluation.reject("policy", "REQUIREMENT_MISSING", UNSUPPORTED_POLICY)
    elif unmet_requirements:
        names = ", ".join(
            enum_name(artifact_pb2.Requirement.DESCRIPTOR, requirement) for requirement in unmet_requirements
        )
        # This message is also shown in domains that do not enforce verification.
        detail = f"to count as verified in {trust.domain}, the artifact needs {names}"
        if any(proof.requirements.intersection(unmet_requirements) for proof in proofs):
            detail += " for each platform"
        evaluation.reject("policy", "REQUIREMENT_MISSING", detail)
    if level < trust.min_slsa_build_level:
        evaluation.reject(
            "policy",
            "LEVEL_TOO_LOW",
            f"the evidence proves SLSA build level {level}, but level {trust.min_slsa_build_level} is required",
        )
    if any(finding.reason in CONTRADICTIONS for finding in evaluation.findings):
        state = artifact_pb2.VERIFICATION_STATE_FAILED
    elif not unmet_requirements and level >= trust.min_slsa_build_level:
        state = artifact_pb2.VERIFICATION_STATE_VERIFIED
    elif not spec.envelopes and not spec.HasField("payload_signature"):
        state = artifact_pb2.VERIFICATION_STATE_UNSIGNED
    else:
        state = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
    return Verification(
        state, tuple(evaluation.findings), met_requirements, level, min(evaluation.expiry_times_ms, default=None)
    )


def _verify_sbom(evaluation: ArtifactEvaluation, evidence: str, digest: str) -> None:
    """Checks that an SBOM is valid and matches its digest. Its signature is checked with the envelopes."""
    document = evaluation.blobs.get(digest)
    if document is None:
        evaluation.reject(evidence, "SBOM_NOT_STORED", "the SBOM is not stored on this controller")
    elif sha256_digest(document) != digest:
        evaluation.reject(evidence, "SBOM_MISMATCH", "the SBOM does not match its digest")
    else:
        try:
            read_sbom(document)
        except BadDocument as error:
            evaluation.reject(evidence, error.reason, str(error))
            return
        evaluation.valid_sboms.add(digest)
        evaluation.accept(evidence, "", (), ())


def _load_envelope(evaluation: ArtifactEvaluation, envelope: artifact_pb2.SignedEnvelope) -> bytes:
    """Returns an envelope's bytes. Raises `BadDocument` if its blob is not stored locally."""
    if not envelope.HasField("blob"):
        return envelope.document
    document = evaluation.blobs.get(envelope.blob.digest)
    if document is None or sha256_digest(document) != envelope.blob.digest:
        raise BadDocument("ENVELOPE_NOT_STORED", "the envelope is not stored on this controller")
    return document


def _verify_envelope(evaluation: ArtifactEvaluation, evidence: str, attachment: artifact_pb2.SignedEnvelope) -> None:
    try:
        envelope = read_envelope(_load_envelope(evaluation, attachment), MAX_ATTESTATION_BYTES)
        certificates = attachment.certificates or envelope.certificates
        candidates = evaluation.usable_signers
        signers = find_signers(evaluation.now_ms, candidates, certificates, partial(is_envelope_signed_by, envelope))
        controller_keys = [key for key in evaluation.summary_keys if is_envelope_signed_by(envelope, key.key)]
        if not signers and not controller_keys:
            message = f"not signed by any signer that domain {evaluation.trust.domain} trusts"
            if not certificates and any(signer.roots for signer in evaluation.trust.signers):
                message += "; if the signer uses a certificate, attach the envelope again with the certificate chain"
            evaluation.reject(evidence, "SIGNER_UNKNOWN", message)
            return
        statement = read_statement(envelope)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error))
        return
    signer_name = signers[0].signer.name if signers else controller_keys[0].controller
    subjects = evaluation.match_subjects(statement)
    if not subjects and statement.has_unknown_subjects:
        detail = "cannot determine whether the attestation covers this payload, because a subject has no SHA-256 digest"
        evaluation.reject(evidence, "SUBJECT_NOT_COMPARABLE", detail, signer_name)
    elif not subjects:
        evaluation.reject(evidence, "SUBJECT_MISMATCH", "the attestation is for a different payload", signer_name)
    elif statement.predicate_type == SUMMARY_TYPE and subjects[0].platform:
        evaluation.reject(
            evidence,
            "RESOURCE_MISMATCH",
            "the verification summary covers a single platform, not the whole release",
            signer_name,
        )
    elif statement.predicate_type == SUMMARY_TYPE:
        _verify_summary(evaluation, evidence, statement, signers, controller_keys)
    else:
        _verify_statement(evaluation, evidence, statement, signers, signer_name)


def _verify_statement(
    evaluation: ArtifactEvaluation,
    evidence: str,
    statement: Statement,
    signers: Sequence[VerifiedSigner],
    signer_name: str,
) -> None:
    """Evaluates an in-toto statement, accepting it if any signer is trusted for its type of evidence."""
    subjects = evaluation.match_subjects(statement)
    use, prove = _select_prover(statement, subjects)
    problems: list[tuple[str, str]] = []
    for signature in signers:
        if use not in signature.signer.uses:
            problems.append(
                ("USE_NOT_ALLOWED", (f"signer {signature.signer.name} is not trusted for this type of evidence"))
            )
            continue
        try:
            proofs = [(subject, prove(evaluation, statement, signature.signer, subject)) for subject in subjects]
        except BadDocument as error:
            problems.append((error.reason, str(error)))
            continue
        evaluation.accept(evidence, signature.signer.name, proofs, (signature.expire_ms,))
        return
    reason, message = (
        problems[0] if problems else ("SIGNER_UNKNOWN", ("controller keys are trusted only for verification summaries"))
    )
    evaluation.reject(evidence, reason, message, signer_name)


_Prover = Callable[[ArtifactEvaluation, Statement, Signer, EvidenceSubject], EvidenceProof]


def _select_prover(statement: Statement, subjects: Sequence[EvidenceSubject]) -> tuple[int, _Prover]:
    """Returns the `SignerUse` that a statement's type requires, and the function that evaluates the statement."""
    kind = statement.predicate_type
    if kind in PROVENANCE_TYPES:
        return artifact_pb2.SIGNER_USE_PROVENANCE, _prove_provenance
    # If the artifact has no SPDX SBOM, an SPDX attestation is treated as a plain signature.
    is_spdx = kind in SPDX_TYPES and any("spdx" in subject.sbom.media_type for subject in subjects)
    if is_spdx or kind in (REFERENCE_TYPE, CYCLONEDX_TYPE):
        return artifact_pb2.SIGNER_USE_SBOM, _prove_sbom
    if statement.predicate_type == RELEASE_TYPE:
        return artifact_pb2.SIGNER_USE_PAYLOAD, _prove_release
    return artifact_pb2.SIGNER_USE_PAYLOAD, _prove_signature


def _signature_requirement(evaluation: ArtifactEvaluation, subject: EvidenceSubject) -> set[int]:
    """Returns {REQUIREMENT_SIGNATURE} if signing `subject` satisfies it, and an empty set otherwise.

    An image must be signed as a whole. Nodes resolve it from the artifact's digest, and a signature on one manifest
    does not prove that the manifest belongs to that index.
    """
    is_image = any(content.image_id for content in evaluation.spec.platforms)
    return set() if is_image and subject.platform else {_SIGNATURE}


def _prove_provenance(
    evaluation: ArtifactEvaluation, statement: Statement, signer: Signer, subject: EvidenceSubject
) -> EvidenceProof:
    predicate = statement.predicate
    run = predicate.get("runDetails")
    builder = (run if isinstance(run, dict) else predicate).get("builder")
    builder_id = builder.get("id") if isinstance(builder, dict) else None
    if not isinstance(builder_id, str) or not builder_id:
        raise BadDocument("STATEMENT_MALFORMED", "the provenance has no builder ID")
    if signer.builder_ids and builder_id not in signer.builder_ids:
        detail = f"signer {signer.name} is not trusted for builder {builder_id[:120]}"
        raise BadDocument("BUILDER_UNKNOWN", detail)
    requirements = {_PROVENANCE, *_signature_requirement(evaluation, subject)}
    sbom = subject.sbom.digest
    if sbom in evaluation.valid_sboms and sbom.partition(":")[2] in statement.subjects:
        requirements.add(_SBOM)
    return EvidenceProof(frozenset(requirements), signer.slsa_build_level)


def _prove_sbom(
    evaluation: ArtifactEvaluation, statement: Statement, signer: Signer, subject: EvidenceSubject
) -> EvidenceProof:
    sbom = subject.sbom
    if sbom.digest not in evaluation.valid_sboms:
        raise BadDocument(
            "SBOM_NOT_STORED", "cannot check the SBOM attestation, because the artifact's SBOM is missing or invalid"
        )
    if statement.predicate_type != REFERENCE_TYPE:
        document = read_json(evaluation.blobs[sbom.digest], max_bytes=MAX_SBOM_BYTES, max_values=MAX_SBOM_VALUES)
        if statement.predicate != document:
            raise BadDocument("SBOM_MISMATCH", "the attested SBOM differs from the artifact's SBOM")
        return EvidenceProof(frozenset({_SBOM}))
    raw_references = statement.predicate.get("references")
    references = (
        [reference for reference in raw_references if isinstance(reference, dict)]
        if isinstance(raw_references, list)
        else []
    )
    digests = [extract_sha256(reference.get("digest")) for reference in references]
    if sbom.digest.partition(":")[2] in digests:
        return EvidenceProof(frozenset({_SBOM}))
    sbom_media_type = sbom.media_type or MEDIA_TYPE
    media_types = {str(reference.get("mediaType", sbom_media_type)).partition(";")[0] for reference in references}
    if None in digests or media_types != {sbom_media_type}:
        message = (
            "cannot compare the attestation with the artifact's SBOM: the attestation must list SBOM "
            "references, each with a SHA-256 digest and a matching media type"
        )
        raise BadDocument("SBOM_NOT_COMPARABLE", message)
    raise BadDocument("SBOM_MISMATCH", "the attestation references an SBOM other than the artifact's SBOM")


def _prove_release(
    evaluation: ArtifactEvaluation, statement: Statement, signer: Signer, subject: EvidenceSubject
) -> EvidenceProof:
    release, spec = read_release_statement(statement), evaluation.spec
    if (release.component, release.version) != (spec.component, spec.version):
        message = f"the payload is signed as a different release: {release.component[:80]} {release.version[:128]}"
        raise BadDocument("SUBJECT_MISMATCH", message)
    signature = _signature_requirement(evaluation, subject)
    return EvidenceProof(frozenset({*signature, artifact_pb2.REQUIREMENT_VERSION} if signature else ()))


def _prove_signature(
    evaluation: ArtifactEvaluation, statement: Statement, signer: Signer, subject: EvidenceSubject
) -> EvidenceProof:
    return EvidenceProof(frozenset(_signature_requirement(evaluation, subject)))


def _verify_summary(
    evaluation: ArtifactEvaluation,
    evidence: str,
    statement: Statement,
    signers: Sequence[VerifiedSigner],
    controller_keys: Sequence[SummaryKey],
) -> None:
    """Evaluates a SLSA verification summary attestation signed by a controller or trusted signer."""
    trusted_signatures = [
        signature for signature in signers if artifact_pb2.SIGNER_USE_SUMMARY in signature.signer.uses
    ]
    if controller_keys:
        signer_name, expire_ms = controller_keys[0].controller, None
    elif trusted_signatures:
        signer_name, expire_ms = trusted_signatures[0].signer.name, trusted_signatures[0].expire_ms
    else:
        detail = f"signer {signers[0].signer.name} is not trusted for verification summaries"
        evaluation.reject(evidence, "USE_NOT_ALLOWED", detail, signers[0].signer.name)
        return
    try:
        summary = read_summary(statement, evaluation.spec)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error), signer_name)
        return
    if not summary.passed:
        evaluation.reject(
            evidence, "SUMMARY_FAILED", f"{signer_name} reports that the artifact failed verification", signer_name
        )
        return
    current_digest = evaluation.policies.get(summary.policy_uri)
    if controller_keys and current_digest is not None and current_digest != f"sha256:{summary.policy_digest}":
        detail = f"the supply policy has changed since {signer_name} verified the artifact"
        evaluation.reject(evidence, "SUMMARY_OUTDATED", detail, signer_name)
        return
    if summary.expire_ms is not None and evaluation.now_ms >= summary.expire_ms:
        evaluation.reject(evidence, "SUMMARY_OUTDATED", "the verification summary has expired", signer_name)
        return
    proof = EvidenceProof(summary.fulfilled, summary.slsa_build_level, is_summary=True)
    evaluation.accept(evidence, signer_name, [(evaluation.whole_release, proof)], (expire_ms, summary.expire_ms))


def _verify_payload_signature(evaluation: ArtifactEvaluation, signature: artifact_pb2.PayloadSignature) -> None:
    evidence, digest = "payload_signature", bytes.fromhex(evaluation.digest)
    candidates = [signer for signer in evaluation.usable_signers if artifact_pb2.SIGNER_USE_PAYLOAD in signer.uses]

    def is_signed_by(key: PublicKey) -> bool:
        return is_valid_signature(key, signature.signature, digest, Prehashed(hashes.SHA256()))

    try:
        signers = find_signers(evaluation.now_ms, candidates, signature.certificates, is_signed_by)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error))
        return
    if signers:
        proof = (evaluation.whole_release, EvidenceProof(frozenset({_SIGNATURE})))
        evaluation.accept(evidence, signers[0].signer.name, [proof], (signers[0].expire_ms,))
    else:
        message = f"not signed by any signer that domain {evaluation.trust.domain} trusts"
        evaluation.reject(evidence, "SIGNER_UNKNOWN", message)
