"""Decides whether a command may name a version and a content for a node.

Nodes report versions, not contents. So the number of a verified version is only ever sent with its artifact's content.
"""

from __future__ import annotations

from controller.fleet.supply.admission_policy import AdmissionPolicy
from souverix.v1 import command_pb2
from souverix.v1.artifact_pb2 import ENFORCEMENT_MODE_ENFORCE

_Part = command_pb2.ApplyConfig | command_pb2.ApplyComponent


def names_software(action: command_pb2.Action) -> bool:
    """Tells whether an action names a version or a content itself."""
    apply = action.apply_config
    parts: list[_Part] = [apply, *apply.components.values()]
    return any(part.target_version or part.payload_digest for part in parts)


def why_not_admitted(
    supply_policy: AdmissionPolicy, domain: str, own_component: str, apply: command_pb2.ApplyConfig
) -> str:
    """Returns why a node of a domain must not get this, for people; empty if it may. `own_component` is the component
    to which the node's own version belongs; empty if it is not known.
    """
    parts: list[tuple[str, _Part]] = [(own_component, apply), *sorted(apply.components.items())]
    return next(filter(None, (_why_not(supply_policy, domain, *each) for each in parts)), "")


def _why_not(supply_policy: AdmissionPolicy, domain: str, component: str, part: _Part) -> str:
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
    if not coverage.is_verified:
        return f"{enforced_text}: {coverage.message}" if is_enforced else ""
    contents = supply_policy.verified_digests(domain, version, component)
    if digest in contents or not (digest or is_enforced):
        return ""
    return (
        f"version {version} is verified with another content than the payload_digest: name that of "
        f"{coverage.artifact}, or declare the version and use apply_desired_state"
    )
