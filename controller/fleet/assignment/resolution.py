"""Resolves a component version to the release that a node should install."""

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import owner_domain
from controller.fleet.desired.effective import EffectiveState, GovernedField, get_declared_versions
from controller.fleet.drift_waivers import VERSION_FIELD
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.preconditions import format_renewal_command
from controller.fleet.state_view import StateView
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


def resolve_approved_release(
    node: AssignedNode, state: EffectiveState, component: str, version: str
) -> NodeRelease | None:
    """Like `resolve_node_release`, but never returns content that the approval of a version in `state` does not cover.

    Admission cannot ensure this, because an upstream or disconnected controller can publish an artifact at any time. A
    version that was approved without an artifact is delivered without one, unless the supply policy requires one.
    """
    supply_policy = node.assignments.supply_policy
    release = resolve_node_release(supply_policy, node.domain, node.subject, component, version)
    if release is None or not release.artifact:
        return release
    revision = find_bypassed_approval(node, state, component, release.spec.digest)
    if revision is None:
        return release
    is_enforced = supply_policy.mode(node.domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE
    if is_enforced or component in revision.record.release_digests:
        return _rejected_release(_describe_unapproved_release(node.state_view, revision, component))
    return None


def find_bypassed_approval(node: AssignedNode, state: EffectiveState, component: str, digest: str) -> Revision | None:
    """Returns the revision that sets a component's version in `state`, if its approval does not cover `digest`."""
    source = state.decided_by.get(str(GovernedField(VERSION_FIELD, component)))
    policy = next((policy for policy in state.policies if policy.name == source), None)
    revision = node.assignments.revision(policy.name, policy.revision) if policy else None
    if revision is None or not revision.is_under_review:
        return None
    return None if revision.record.release_digests.get(component) == digest else revision


def _describe_unapproved_release(state_view: StateView, revision: Revision, component: str) -> str:
    """Explains why nodes do not receive the artifact of a version that an approved revision declares."""
    version = revision.spec.components[component].target_version
    return (
        f"the approval of revision {revision.id} does not cover the artifact of {component} {version}; to use the "
        f"artifact, run {format_renewal_command(state_view, revision, component)} and have the new revision approved"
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
