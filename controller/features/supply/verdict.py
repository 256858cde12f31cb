"""Verifies an artifact by its evidence, such as signatures, provenance and SBOM.

Evidence counts if it was signed by a signer whom the domain trusts for this purpose, and if it names this payload by
its SHA-256. If one piece of evidence contradicts the artifact, the artifact fails, because somebody made a mistake or
cheated.

A release may have a content for each platform, and evidence may be about one of them. A requirement is met once it is
proved for all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed

from controller.features.supply.evaluation import Evaluation, Proved, Subject
from controller.features.supply.sboms.sbom import MAX_SBOM_BYTES, MEDIA_TYPE, read_sbom
from controller.features.supply.sboms.sbom import MAX_VALUES as MAX_SBOM_VALUES
from controller.features.supply.signatures import Signed, signers_of
from controller.features.supply.summaries import SUMMARY_TYPE, read_summary
from controller.fleet.supply.trust import Signer, SupplyTrust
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

#: Reasons that mean a contradiction, not only a missing proof.
CONTRADICTIONS: Final = frozenset(
    {"SIGNATURE_BROKEN", "SUBJECT_MISMATCH", "SUMMARY_FAILED", "SBOM_MISMATCH"}
)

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
    """Verifies an artifact.

    `blobs` has the blobs that the spec names and that are stored here, by digest. `summary_keys` are the keys of the
    controllers of this domain and those above: their verification summaries count like their own verdicts. `policies`
    maps the policy URIs of these domains to trust digests, as far as known: a summary made under another digest is
    outdated.
    """
    evaluation = Evaluation(spec, trust, blobs or {}, now_ms, summary_keys, policies)
    if spec.HasField("sbom"):
        _verify_sbom(evaluation, "sbom", spec.sbom.digest)
    for number, content in enumerate(spec.platforms):
        if content.HasField("sbom"):
            _verify_sbom(evaluation, f"platforms[{number}].sbom", content.sbom.digest)
    for number, signed in enumerate(spec.envelopes):
        _verify_envelope(evaluation, f"envelopes[{number}]", signed)
    if spec.HasField("payload_signature"):
        _verify_payload_signature(evaluation, spec.payload_signature)
    return _conclude(evaluation)


def _conclude(evaluation: Evaluation) -> Verification:
    trust, spec = evaluation.trust, evaluation.spec
    proofs = [evaluation.proved.get(each, Proved()) for each in evaluation.whole.positions]
    fulfilled = frozenset.intersection(*(proved.requirements for proved in proofs))
    level = min(proved.level for proved in proofs)
    missing = sorted(trust.requirements - fulfilled)
    if missing:
        names = ", ".join(enum_name(artifact_pb2.Requirement.DESCRIPTOR, m) for m in missing)
        # The text is also shown where nothing is enforced.
        detail = f"it is not VERIFIED in domain {trust.domain} without {names}"
        if any(proved.requirements.intersection(missing) for proved in proofs):
            detail += " for each platform"
        evaluation.reject("policy", "REQUIREMENT_MISSING", detail)
    if level < trust.min_slsa_build_level:
        evaluation.reject(
            "policy",
            "LEVEL_TOO_LOW",
            f"SLSA build level {level} is proved, VERIFIED needs {trust.min_slsa_build_level}",
        )
    if any(finding.reason in CONTRADICTIONS for finding in evaluation.findings):
        state = artifact_pb2.VERIFICATION_STATE_FAILED
    elif not missing and level >= trust.min_slsa_build_level:
        state = artifact_pb2.VERIFICATION_STATE_VERIFIED
    elif not spec.envelopes and not spec.HasField("payload_signature"):
        state = artifact_pb2.VERIFICATION_STATE_UNSIGNED
    else:
        state = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
    return Verification(
        state,
        tuple(evaluation.findings),
        fulfilled,
        level,
        min(evaluation.ends, default=None),
    )


def _verify_sbom(evaluation: Evaluation, evidence: str, digest: str) -> None:
    """Checks that an SBOM is valid and matches its digest. The envelopes show who signed it."""
    document = evaluation.blobs.get(digest)
    if document is None:
        evaluation.reject(evidence, "SBOM_NOT_HELD", "the document is not held by this controller")
    elif sha256_digest(document) != digest:
        evaluation.reject(evidence, "SBOM_MISMATCH", "the document has another digest")
    else:
        try:
            read_sbom(document)
        except BadDocument as error:
            evaluation.reject(evidence, error.reason, str(error))
            return
        evaluation.valid_sboms.add(digest)
        evaluation.accept(evidence, "", (), ())


def _document_of(evaluation: Evaluation, signed: artifact_pb2.SignedEnvelope) -> bytes:
    """Returns the document of an envelope. Raises `BadDocument` if it is a blob that is not stored here."""
    if not signed.HasField("blob"):
        return signed.document
    document = evaluation.blobs.get(signed.blob.digest)
    if document is None or sha256_digest(document) != signed.blob.digest:
        raise BadDocument("ENVELOPE_NOT_HELD", "the document is not held by this controller")
    return document


def _verify_envelope(
    evaluation: Evaluation, evidence: str, signed: artifact_pb2.SignedEnvelope
) -> None:
    try:
        envelope = read_envelope(_document_of(evaluation, signed), MAX_ATTESTATION_BYTES)
        certificates = signed.certificates or envelope.certificates
        usable = evaluation.usable_signers
        signers = signers_of(
            evaluation.now_ms, usable, certificates, partial(is_envelope_signed_by, envelope)
        )
        controllers = [
            key for key in evaluation.summary_keys if is_envelope_signed_by(envelope, key.key)
        ]
        if not signers and not controllers:
            message = f"signed by nobody whom domain {evaluation.trust.domain} believes"
            if not certificates and any(signer.roots for signer in evaluation.trust.signers):
                message += "; if certificates vouch for its signer, attach it again with them"
            evaluation.reject(evidence, "SIGNER_UNKNOWN", message)
            return
        statement = read_statement(envelope)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error))
        return
    name = signers[0].signer.name if signers else controllers[0].controller
    subjects = evaluation.subjects_of(statement)
    if not subjects and statement.is_vague:
        detail = (
            "it does not tell the SHA-256 of all that it is about: it may be this payload, or not"
        )
        evaluation.reject(evidence, "SUBJECT_NOT_COMPARABLE", detail, name)
    elif not subjects:
        evaluation.reject(evidence, "SUBJECT_MISMATCH", "it is about another payload", name)
    elif statement.predicate_type == SUMMARY_TYPE and subjects[0].platform:
        evaluation.reject(evidence, "RESOURCE_MISMATCH", "it is about one platform only", name)
    elif statement.predicate_type == SUMMARY_TYPE:
        _verify_summary(evaluation, evidence, statement, signers, controllers)
    else:
        _verify_statement(evaluation, evidence, statement, signers, name)


def _verify_statement(
    evaluation: Evaluation,
    evidence: str,
    statement: Statement,
    signers: Sequence[Signed],
    name: str,
) -> None:
    subjects = evaluation.subjects_of(statement)
    use, prove = _reading(statement, subjects)
    problems: list[tuple[str, str]] = []
    for signed in signers:
        if use not in signed.signer.uses:
            problems.append(("USE_NOT_ALLOWED", f"{signed.signer.name} is not believed about that"))
            continue
        try:
            proofs = [
                (each, prove(evaluation, statement, signed.signer, each)) for each in subjects
            ]
        except BadDocument as error:
            problems.append((error.reason, str(error)))
            continue
        evaluation.accept(evidence, signed.signer.name, proofs, (signed.expire_ms,))
        return
    reason, message = (
        problems[0] if problems else ("SIGNER_UNKNOWN", "a controller signs summaries only")
    )
    evaluation.reject(evidence, reason, message, name)


_Proof = Callable[[Evaluation, Statement, Signer, Subject], Proved]


def _reading(statement: Statement, subjects: Sequence[Subject]) -> tuple[int, _Proof]:
    """Returns the use for which the signer of a statement must be trusted, and how to interpret it."""
    kind = statement.predicate_type
    if kind in PROVENANCE_TYPES:
        return artifact_pb2.SIGNER_USE_PROVENANCE, _provenance
    # For an artifact without an SBOM in SPDX, such a statement counts like any other, as it always did.
    is_spdx = kind in SPDX_TYPES and any("spdx" in each.sbom.media_type for each in subjects)
    if is_spdx or kind in (REFERENCE_TYPE, CYCLONEDX_TYPE):
        return artifact_pb2.SIGNER_USE_SBOM, _bom
    if statement.predicate_type == RELEASE_TYPE:
        return artifact_pb2.SIGNER_USE_PAYLOAD, _release
    return artifact_pb2.SIGNER_USE_PAYLOAD, _other


def _signature_of(evaluation: Evaluation, subject: Subject) -> set[int]:
    """Returns the requirement of a signature if signing this subject meets it.

    Nodes follow an image from the artifact's digest. A signature of one manifest does not tell that it is in that
    index.
    """
    is_image = any(content.image_id for content in evaluation.spec.platforms)
    return set() if is_image and subject.platform else {_SIGNATURE}


def _provenance(
    evaluation: Evaluation, statement: Statement, signer: Signer, subject: Subject
) -> Proved:
    predicate = statement.predicate
    run = predicate.get("runDetails")
    builder = (run if isinstance(run, dict) else predicate).get("builder")
    builder_id = builder.get("id") if isinstance(builder, dict) else None
    if not isinstance(builder_id, str) or not builder_id:
        raise BadDocument("STATEMENT_MALFORMED", "the provenance names no builder")
    if signer.builder_ids and builder_id not in signer.builder_ids:
        detail = f"{signer.name} may not speak for builder {builder_id[:120]}"
        raise BadDocument("BUILDER_UNKNOWN", detail)
    proved = {_PROVENANCE, *_signature_of(evaluation, subject)}
    sbom = subject.sbom.digest
    if sbom in evaluation.valid_sboms and sbom.partition(":")[2] in statement.subjects:
        proved.add(_SBOM)
    return Proved(frozenset(proved), signer.slsa_build_level)


def _bom(evaluation: Evaluation, statement: Statement, signer: Signer, subject: Subject) -> Proved:
    sbom = subject.sbom
    if sbom.digest not in evaluation.valid_sboms:
        raise BadDocument("SBOM_NOT_HELD", "it is about an SBOM that the artifact does not have")
    if statement.predicate_type != REFERENCE_TYPE:
        document = read_json(
            evaluation.blobs[sbom.digest], max_bytes=MAX_SBOM_BYTES, max_values=MAX_SBOM_VALUES
        )
        if statement.predicate != document:
            raise BadDocument("SBOM_MISMATCH", "it holds another SBOM than the artifact has")
        return Proved(frozenset({_SBOM}))
    listed = statement.predicate.get("references")
    references = (
        [each for each in listed if isinstance(each, dict)] if isinstance(listed, list) else []
    )
    digests = [extract_sha256(each.get("digest")) for each in references]
    if sbom.digest.partition(":")[2] in digests:
        return Proved(frozenset({_SBOM}))
    own_kind = sbom.media_type or MEDIA_TYPE
    kinds = {str(each.get("mediaType", own_kind)).partition(";")[0] for each in references}
    if None in digests or kinds != {own_kind}:
        message = (
            "it tells no SHA-256 of a document of this type alone: it may mean this SBOM, or not"
        )
        raise BadDocument("SBOM_NOT_COMPARABLE", message)
    raise BadDocument("SBOM_MISMATCH", "it refers to another SBOM than the artifact has")


def _release(
    evaluation: Evaluation, statement: Statement, signer: Signer, subject: Subject
) -> Proved:
    stated, spec = read_release_statement(statement), evaluation.spec
    if (stated.component, stated.version) != (spec.component, spec.version):
        message = f"it is signed as {stated.component[:80]} {stated.version[:128]}"
        raise BadDocument("SUBJECT_MISMATCH", message)
    signature = _signature_of(evaluation, subject)
    return Proved(frozenset({*signature, artifact_pb2.REQUIREMENT_VERSION} if signature else ()))


def _other(
    evaluation: Evaluation, statement: Statement, signer: Signer, subject: Subject
) -> Proved:
    return Proved(frozenset(_signature_of(evaluation, subject)))


def _verify_summary(
    evaluation: Evaluation,
    evidence: str,
    statement: Statement,
    signers: Sequence[Signed],
    controllers: Sequence[SummaryKey],
) -> None:
    trusted = [s for s in signers if artifact_pb2.SIGNER_USE_SUMMARY in s.signer.uses]
    if controllers:
        name, end = controllers[0].controller, None
    elif trusted:
        name, end = trusted[0].signer.name, trusted[0].expire_ms
    else:
        detail = f"{signers[0].signer.name} is not believed about that"
        evaluation.reject(evidence, "USE_NOT_ALLOWED", detail, signers[0].signer.name)
        return
    try:
        summary = read_summary(statement, evaluation.spec)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error), name)
        return
    if not summary.passed:
        evaluation.reject(
            evidence, "SUMMARY_FAILED", f"{name} has verified it, and it failed", name
        )
        return
    current_digest = evaluation.policies.get(summary.policy_uri)
    if (
        controllers
        and current_digest is not None
        and current_digest != f"sha256:{summary.policy_digest}"
    ):
        detail = f"{name} believed and demanded other things when it verified it"
        evaluation.reject(evidence, "SUMMARY_OUTDATED", detail, name)
        return
    if summary.expire_ms is not None and evaluation.now_ms >= summary.expire_ms:
        evaluation.reject(evidence, "SUMMARY_OUTDATED", "it has ended", name)
        return
    proved = Proved(summary.fulfilled, summary.slsa_build_level, is_summary=True)
    evaluation.accept(evidence, name, [(evaluation.whole, proved)], (end, summary.expire_ms))


def _verify_payload_signature(
    evaluation: Evaluation, signature: artifact_pb2.PayloadSignature
) -> None:
    evidence, digest = "payload_signature", bytes.fromhex(evaluation.digest)
    usable = [s for s in evaluation.usable_signers if artifact_pb2.SIGNER_USE_PAYLOAD in s.uses]

    def signed(key: PublicKey) -> bool:
        return is_valid_signature(key, signature.signature, digest, Prehashed(hashes.SHA256()))

    try:
        signers = signers_of(evaluation.now_ms, usable, signature.certificates, signed)
    except BadDocument as error:
        evaluation.reject(evidence, error.reason, str(error))
        return
    if signers:
        proof = (evaluation.whole, Proved(frozenset({_SIGNATURE})))
        evaluation.accept(evidence, signers[0].signer.name, [proof], (signers[0].expire_ms,))
    else:
        message = f"signed by nobody whom domain {evaluation.trust.domain} believes"
        evaluation.reject(evidence, "SIGNER_UNKNOWN", message)
