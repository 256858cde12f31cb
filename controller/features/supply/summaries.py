"""Signs and parses verification summary attestations (SLSA VSA v1), which state that an artifact was verified.

A zone that trusts its region needs only the region's signed summary, not the SBOM or the build attestations.
"""

import base64
import json
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from federation.events.chain import Signer
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE, STATEMENT_TYPES, Statement, encode_pae
from souverix.v1 import artifact_pb2

SUMMARY_TYPE: Final = "https://slsa.dev/verification_summary/v1"

#: `verifiedLevels` values: SLSA build levels, and Souverix extensions for the other requirements.
_LEVEL_PREFIX: Final = "SLSA_BUILD_LEVEL_"
_REQUIREMENT_LEVELS: Final = {
    artifact_pb2.REQUIREMENT_SIGNATURE: "SOUVERIX_SIGNATURE",
    artifact_pb2.REQUIREMENT_PROVENANCE: "SOUVERIX_PROVENANCE",
    artifact_pb2.REQUIREMENT_SBOM: "SOUVERIX_SBOM",
    artifact_pb2.REQUIREMENT_VERSION: "SOUVERIX_VERSION",
}

#: Maximum number of `verifiedLevels` entries in a summary.
MAX_LEVELS: Final = 64


@dataclass(frozen=True, slots=True)
class VerificationSummary:
    """A parsed verification summary."""

    passed: bool
    fulfilled: frozenset[int]
    slsa_build_level: int
    #: When the summary expires, or None if it does not expire.
    expire_ms: int | None
    #: The policy that was applied, and its trust digest without "sha256:".
    policy_uri: str
    policy_digest: str


def get_resource_uri(spec: artifact_pb2.ArtifactSpec) -> str:
    """Returns a summary's `resourceUri`: the artifact's package URL, or a `souverix:` URI if it has none."""
    return spec.purl or _release_uri(spec)


def _release_uri(spec: artifact_pb2.ArtifactSpec) -> str:
    return f"souverix:{spec.component}@{spec.version}"


def sign_summary(
    spec: artifact_pb2.ArtifactSpec, verdict: artifact_pb2.ArtifactVerdict, policy_uri: str, signer: Signer
) -> bytes:
    """Returns a signed verification summary as a JSON DSSE envelope.

    Args:
        spec: The artifact that was verified.
        verdict: The verdict, which must be VERIFIED, because the summary always states PASSED.
        policy_uri: Identifies the supply policy that was applied.
        signer: The controller's signing key.
    """
    levels = [_REQUIREMENT_LEVELS[requirement] for requirement in verdict.fulfilled]
    levels.append(f"{_LEVEL_PREFIX}{verdict.slsa_build_level}")
    predicate: dict[str, Any] = {
        "verifier": {"id": f"souverix:controllers/{verdict.verifier}"},
        "timeVerified": verdict.verify_time.ToJsonString(),
        "resourceUri": get_resource_uri(spec),
        "policy": {"uri": policy_uri, "digest": {"sha256": verdict.trust_digest.partition(":")[2]}},
        "verificationResult": "PASSED",
        "verifiedLevels": levels,
        "slsaVersion": "1.0",
    }
    if artifact_pb2.REQUIREMENT_VERSION in verdict.fulfilled:
        predicate["souverixRelease"] = _release_uri(spec)
    if verdict.HasField("expire_time"):
        predicate["souverixExpireTime"] = verdict.expire_time.ToJsonString()
    statement = {
        "_type": STATEMENT_TYPES[0],
        "subject": [{"name": spec.component, "digest": {"sha256": spec.digest.partition(":")[2]}}],
        "predicateType": SUMMARY_TYPE,
        "predicate": predicate,
    }
    payload = json.dumps(statement, sort_keys=True, separators=(",", ":")).encode()
    signature = signer.sign(encode_pae(PAYLOAD_TYPE, payload))
    envelope = {
        "payload": base64.b64encode(payload).decode(),
        "payloadType": PAYLOAD_TYPE,
        "signatures": [{"keyid": signer.key_id, "sig": base64.b64encode(signature).decode()}],
    }
    return json.dumps(envelope, separators=(",", ":")).encode()


def read_summary(statement: Statement, spec: artifact_pb2.ArtifactSpec) -> VerificationSummary:
    """Parses an artifact's summary. Raises `BadDocument` if it is malformed or is for a different resource."""
    predicate = statement.predicate
    levels = predicate.get("verifiedLevels", [])
    if not isinstance(levels, list) or len(levels) > MAX_LEVELS:
        raise BadDocument("STATEMENT_MALFORMED", f"verifiedLevels must be a list of at most {MAX_LEVELS} entries")
    if predicate.get("resourceUri") not in (get_resource_uri(spec), spec.purl or None):
        raise BadDocument("RESOURCE_MISMATCH", f"the summary's resourceUri does not match {get_resource_uri(spec)}")
    level = max(_parse_build_levels(levels), default=0)
    met_requirements = {requirement for requirement, level_name in _REQUIREMENT_LEVELS.items() if level_name in levels}
    met_requirements.add(artifact_pb2.REQUIREMENT_SIGNATURE)
    # A matching package URL does not prove the version, because the artifact's author chooses the URL.
    if predicate.get("souverixRelease") != _release_uri(spec):
        met_requirements.discard(artifact_pb2.REQUIREMENT_VERSION)
    if level > 0:
        met_requirements.add(artifact_pb2.REQUIREMENT_PROVENANCE)
    return VerificationSummary(
        predicate.get("verificationResult") == "PASSED",
        frozenset(met_requirements),
        level,
        _parse_expire_ms(predicate.get("souverixExpireTime")),
        *_parse_policy(predicate.get("policy")),
    )


def _parse_policy(value: Any) -> tuple[str, str]:
    policy = value if isinstance(value, dict) else {}
    digest = policy.get("digest")
    sha256 = digest.get("sha256") if isinstance(digest, dict) else None
    return str(policy.get("uri", "")), str(sha256 or "")


def _parse_build_levels(names: Iterable[Any]) -> Iterable[int]:
    for level_name in names:
        if isinstance(level_name, str) and level_name.startswith(_LEVEL_PREFIX):
            number = level_name[len(_LEVEL_PREFIX) :]
            if number in ("0", "1", "2", "3", "4"):
                yield int(number)


def _parse_expire_ms(text: Any) -> int | None:
    if text is None:
        return None
    try:
        expire_time = datetime.fromisoformat(text) if isinstance(text, str) else None
    except ValueError:
        expire_time = None
    if expire_time is None or expire_time.tzinfo is None:
        raise BadDocument("STATEMENT_MALFORMED", "souverixExpireTime is not a valid RFC 3339 timestamp")
    return int(expire_time.astimezone(UTC).timestamp() * 1000)
