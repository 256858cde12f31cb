"""Resolves the version of a node's component to its release (decision 136)."""

from __future__ import annotations

from controller.fleet.facts import exists
from controller.fleet.layers.attempts import attempts_in, owner_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import (
    content_for,
    name_of,
    platform_of,
)
from controller.fleet.supply.releases import NodeRelease, release_of
from controller.fleet.twin.drift_waivers import VERSION_FIELD
from controller.fleet.twin.effective import GovernedField, effective_state, versions_in
from federation.events.aspects import ROLLOUT
from souverix.v1 import artifact_pb2, release_pb2


def resolved_release(
    supply_policy: AdmissionPolicy, domain: str, subject: str, component: str, version: str
) -> NodeRelease | None:
    """Returns the release that a version of a component is for a node ("nodes/{id}") of a domain.

    It is looked for along the path of the domain that declares the version. None: the version is only a name there.
    """
    facts, index = supply_policy.facts, supply_policy.index
    # Products share version numbers. So if the component is not known, the version must name it.
    if not component and supply_policy.artifact(domain, version) is None:
        return None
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
    platform = platform_of(facts, domain, subject) if has_platforms else release_pb2.Platform()
    for artifact in artifacts:
        if (content := content_for(artifact.write.body(), platform)) is not None:
            return release_of(supply_policy, domain, artifact, content)
    release = release_of(supply_policy, domain, artifacts[0], None)
    offered = ", ".join(name_of(content.platform) for content in release.spec.platforms)
    own = (
        f"is {name_of(platform)}" if platform.architecture else "has not reported its architecture"
    )
    return release._replace(refusal=f"{release.artifact} is for {offered}, and this node {own}")


def _refused(reason: str) -> NodeRelease:
    spec, verdict = artifact_pb2.ArtifactSpec(), artifact_pb2.ArtifactVerdict()
    return NodeRelease("", spec, verdict, is_verified=False, content=None, refusal=reason)


def _declaring_domain(
    supply_policy: AdmissionPolicy, domain: str, subject: str, component: str, version: str
) -> str:
    """Returns the domain of the policy or the rollout that declares a node's version, else the node's own."""
    facts = supply_policy.facts
    effective = effective_state(facts, domain, subject, supply_policy=supply_policy)
    named = GovernedField(VERSION_FIELD, component)
    field = named if named in versions_in(effective.desired) else GovernedField(VERSION_FIELD)
    source = effective.decided_by.get(str(field), subject)
    if versions_in(effective.desired).get(field) == version and source != subject:
        owner = owner_of(source)
        return owner if owner in supply_policy.index.path(domain) else domain
    # A command has no layer.
    attempts = attempts_in(facts, domain, subject).attempts
    names = [each.rollout for each in attempts if each.command_id]
    for name in reversed(names):
        _, owner, rollout_subject = name.split("/", 2)
        rollout = ROLLOUT.read(facts, owner, rollout_subject)
        if rollout is not None and exists(facts, owner, rollout_subject):
            apply = rollout.action.apply_config
            sent = apply.components.get(component, apply)
            if version in (versions_in(rollout.target).get(field), sent.target_version):
                return owner
    return domain
