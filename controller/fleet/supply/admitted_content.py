"""Decides whether a command may name a version and a content for a node: never another content than the release's."""

from __future__ import annotations

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import contents_of
from souverix.v1 import command_pb2
from souverix.v1.artifact_pb2 import ENFORCEMENT_MODE_ENFORCE


def names_software(action: command_pb2.Action) -> bool:
    """Tells whether an action names a version, a content or an updater itself."""
    parts = action.apply_config.components.values()
    return any(part.updater or part.target_version or part.payload_digest for part in parts)


def why_not_admitted(
    supply_policy: AdmissionPolicy, domain: str, apply: command_pb2.ApplyConfig
) -> str:
    """Returns why a node in `domain` must not receive `apply`, or an empty string if it may."""
    reasons = (_why_not(supply_policy, domain, *each) for each in sorted(apply.components.items()))
    return next(filter(None, reasons), "")


def _why_not(
    supply_policy: AdmissionPolicy, domain: str, component: str, part: command_pb2.ApplyComponent
) -> str:
    version, digest = part.target_version, part.payload_digest
    is_enforced = supply_policy.mode(domain) == ENFORCEMENT_MODE_ENFORCE
    enforced_text = f"the supply policy of domain {domain} admits only verified software"
    if not version:
        return (
            f"{enforced_text}: a payload_digest needs a target_version"
            if digest and is_enforced
            else ""
        )
    coverage = supply_policy.coverage(domain, version, component)
    if is_enforced and not coverage.is_verified:
        return f"{enforced_text}: {coverage.message}"
    claim = supply_policy.index.claim(domain, version, component)
    if not digest or not (claim or coverage.is_verified):
        return ""
    verified = supply_policy.verified_digests(domain, version, component)
    contents = {
        content.digest
        for artifact in supply_policy.index.artifacts(domain, version, component)
        if artifact.claim.digest in verified or not verified
        for content in contents_of(artifact.write.body())
    }
    if digest in contents:
        return ""
    return f"version {version} is a release with another content than the payload_digest: name only the version"
