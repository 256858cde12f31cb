"""Resolves the version of a node's component to its release (decision 136)."""

from __future__ import annotations

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import owner_of
from controller.fleet.desired.effective import GovernedField, get_declared_versions
from controller.fleet.drift_waivers import VERSION_FIELD
from controller.fleet.rollouts.jobs import job_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import (
    format_platform,
    read_node_platform,
    select_content,
)
from controller.fleet.supply.releases import NodeRelease, build_node_release
from souverix.v1 import artifact_pb2, release_pb2


def resolved_release(
    supply_policy: AdmissionPolicy, domain: str, subject: str, component: str, version: str
) -> NodeRelease | None:
    """Returns the release that a version of a component is for a node ("nodes/{id}") of a domain.

    It is looked for along the path of the domain that declares the version. None: the version is only a name there.
    """
    facts, index = supply_policy.facts, supply_policy.index
    artifacts = supply_policy.release_artifacts(domain, version, component)
    claim = index.claim(domain, version, component)
    if claim is not None:
        if claim.domain != index.path(domain)[0] or index.why_disputed(domain, version, component):
            declared_in = _declaring_domain(supply_policy, domain, subject, component, version)
            if claim.domain not in index.path(declared_in):
                if supply_policy.mode(domain) != artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
                    return None
                return _refused(
                    f"domain {declared_in} declares version {version}, and has no artifact of it"
                )
            if reason := index.why_disputed(declared_in, version, component):
                return _refused(reason)
        if not artifacts:
            return _refused(f"{claim}, and its artifact is deleted")
    if not artifacts:
        return None
    has_platforms = bool(artifacts[0].write.body().platforms)
    platform = (
        read_node_platform(facts, domain, subject) if has_platforms else release_pb2.Platform()
    )
    for artifact in artifacts:
        if (content := select_content(artifact.write.body(), platform)) is not None:
            return build_node_release(supply_policy, domain, artifact, content)
    release = build_node_release(supply_policy, domain, artifacts[0], None)
    offered = ", ".join(format_platform(content.platform) for content in release.spec.platforms)
    own = (
        f"is {format_platform(platform)}"
        if platform.architecture
        else "has not reported its architecture"
    )
    return release._replace(rejection=f"{release.artifact} is for {offered}, and this node {own}")


def _refused(reason: str) -> NodeRelease:
    spec, verdict = artifact_pb2.ArtifactSpec(), artifact_pb2.ArtifactVerdict()
    return NodeRelease("", spec, verdict, is_verified=False, content=None, rejection=reason)


def _declaring_domain(
    supply_policy: AdmissionPolicy, domain: str, subject: str, component: str, version: str
) -> str:
    """Returns the domain of the policy or job that declares a node's version, or else the node's own domain."""
    node = Assignments(supply_policy.facts, domain, supply_policy).of(subject)
    field = GovernedField(VERSION_FIELD, component)
    for state in (node.effective, node.desired):
        source = state.decided_by.get(str(field), subject)
        if source != subject and get_declared_versions(state.desired)[field] == version:
            return owner_of(source)
    for step in reversed(node.record.steps):
        job = job_of(node.facts, step.source) if step.command_id else None
        sent = job.spec.action.apply_config.components.get(component) if job else None
        if sent is not None and sent.target_version == version:
            return owner_of(step.source)
    return domain
