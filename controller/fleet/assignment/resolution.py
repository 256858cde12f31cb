"""Resolves a component version to the release that a node should install."""

from __future__ import annotations

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import owner_domain
from controller.fleet.desired.effective import GovernedField, get_declared_versions
from controller.fleet.drift_waivers import VERSION_FIELD
from controller.fleet.supply.platforms import format_platform, read_node_platform, select_content
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import NodeRelease, build_node_release
from souverix.v1 import artifact_pb2, release_pb2


def resolve_node_release(
    supply_policy: SupplyPolicyEvaluator, domain: str, subject: str, component: str, version: str
) -> NodeRelease | None:
    """Resolves a component version to a release for one node.

    The artifact is looked up in the domain that declares the version and in that domain's ancestors. A downstream
    domain therefore cannot substitute its own artifact for a version that is declared upstream.

    Args:
        supply_policy: Provides the artifacts and the enforcement mode.
        domain: The node's domain.
        subject: The node, as "nodes/{id}". Its platform selects the release content.
        component: The component name.
        version: The version to resolve.

    Returns:
        The release, with `rejection` set if it cannot be delivered, or None if no artifact is registered for the
            version.
    """
    state_view, index = supply_policy.state_view, supply_policy.index
    artifacts = supply_policy.release_artifacts(domain, version, component)
    claim = index.claim(domain, version, component)
    if claim is not None:
        if claim.domain != index.path(domain)[0] or index.dispute_reason(domain, version, component):
            declared_in = _declaring_domain(supply_policy, domain, subject, component, version)
            if claim.domain not in index.path(declared_in):
                if supply_policy.mode(domain) != artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
                    return None
                return _rejected_release(f"domain {declared_in} declares version {version}, but has no artifact for it")
            if reason := index.dispute_reason(declared_in, version, component):
                return _rejected_release(reason)
        if not artifacts:
            return _rejected_release(f"{claim}, but its artifact has been deleted")
    if not artifacts:
        return None
    has_platforms = bool(artifacts[0].write.body().platforms)
    platform = read_node_platform(state_view, domain, subject) if has_platforms else release_pb2.Platform()
    for artifact in artifacts:
        if (content := select_content(artifact.write.body(), platform)) is not None:
            return build_node_release(supply_policy, domain, artifact, content)
    release = build_node_release(supply_policy, domain, artifacts[0], None)
    supported_platforms = ", ".join(format_platform(content.platform) for content in release.spec.platforms)
    node_description = (
        f"is {format_platform(platform)}" if platform.architecture else "has not reported its architecture"
    )
    return release._replace(
        rejection=f"{release.artifact} supports only {supported_platforms}, but this node {node_description}"
    )


def _rejected_release(reason: str) -> NodeRelease:
    spec, verdict = artifact_pb2.ArtifactSpec(), artifact_pb2.ArtifactVerdict()
    return NodeRelease("", spec, verdict, is_verified=False, content=None, rejection=reason)


def _declaring_domain(
    supply_policy: SupplyPolicyEvaluator, domain: str, subject: str, component: str, version: str
) -> str:
    """Returns the domain of the policy that declares a node's version, or else the node's own domain."""
    node = Assignments(supply_policy.state_view, domain, supply_policy).read_node(subject)
    field = GovernedField(VERSION_FIELD, component)
    for state in (node.effective, node.desired):
        source = state.decided_by.get(str(field), subject)
        if source != subject and get_declared_versions(state.desired)[field] == version:
            return owner_domain(source)
    return domain
