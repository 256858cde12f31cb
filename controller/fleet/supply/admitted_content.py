"""Admission checks for commands that specify a version or payload. A payload must belong to the version's release."""

from __future__ import annotations

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import release_contents
from souverix.v1 import command_pb2
from souverix.v1.artifact_pb2 import ENFORCEMENT_MODE_ENFORCE


def specifies_software(action: command_pb2.Action) -> bool:
    """Returns whether an action directly specifies a version, payload or updater."""
    components = action.apply_config.components.values()
    return any(
        component.updater or component.target_version or component.payload_digest
        for component in components
    )


def admission_rejection_reason(
    supply_policy: AdmissionPolicy, domain: str, config: command_pb2.ApplyConfig
) -> str:
    """Returns why a node in `domain` must not receive `config`, or an empty string if the config is allowed."""
    reasons = (
        _get_component_rejection_reason(supply_policy, domain, *entry)
        for entry in sorted(config.components.items())
    )
    return next(filter(None, reasons), "")


def _get_component_rejection_reason(
    supply_policy: AdmissionPolicy,
    domain: str,
    component: str,
    component_config: command_pb2.ApplyComponent,
) -> str:
    version, digest = component_config.target_version, component_config.payload_digest
    is_enforced = supply_policy.mode(domain) == ENFORCEMENT_MODE_ENFORCE
    enforced_text = f"the supply policy of domain {domain} admits only verified software"
    if not version:
        return (
            f"{enforced_text}: payload_digest requires target_version"
            if digest and is_enforced
            else ""
        )
    coverage = supply_policy.coverage(domain, version, component)
    if is_enforced and not coverage.is_verified:
        return f"{enforced_text}: {coverage.message}"
    claim = supply_policy.index.claim(domain, version, component)
    if not digest or not (claim or coverage.is_verified):
        return ""
    verified_digests = supply_policy.verified_digests(domain, version, component)
    content_digests = {
        content.digest
        for artifact in supply_policy.index.artifacts(domain, version, component)
        if artifact.claim.digest in verified_digests or not verified_digests
        for content in release_contents(artifact.write.body())
    }
    if digest in content_digests:
        return ""
    return f"payload_digest does not match the release registered for version {version}; specify only the version"
