"""The conditions that a revision must meet before it changes the nodes of a domain.

Each domain checks them for its own nodes from its own facts, so the order in which facts arrive does not matter.
"""

from __future__ import annotations

from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    inherited_constraints,
    inherited_freezes,
)
from controller.fleet.domain_rules import find_approval_domain
from controller.fleet.facts import Facts, resource_name
from controller.fleet.revisions.edits import release_digests
from controller.fleet.revisions.history import PolicyHistory, Revision
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.missing_content import (
    describe_missing,
    missing_content,
    upload_command,
)
from controller.fleet.supply.release_index import ReleaseIndex
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2


def levels_for(facts: Facts, revision: Revision, domain: str) -> list[ConstraintLevel]:
    """Returns the freezes, constraints and blockers that delay a revision in a domain."""
    if revision.emergency is None:
        levels = inherited_constraints(facts, domain)
    else:
        levels = inherited_freezes(facts, domain, revision.emergency.domain)
    suspended = f"revision {revision.id} awaits approval" if revision.is_suspended else ""
    if blocker := suspended or why_changed(facts, revision) or why_missing(facts, revision, domain):
        name = resource_name(revision.owner, f"policies/{revision.policy}")
        levels.append(ConstraintLevel(name, node_pb2.Constraints(), blocker=blocker))
    return levels


def why_unapproved(facts: Facts, history: PolicyHistory) -> str:
    """Returns why a policy is waiting for approval in the history's domain, or an empty string if it is not."""
    if history.latest is None or not history.awaits_approval:
        return ""
    change = f"revision {history.latest.id}"
    if history.latest.is_approved:
        change = f"the new strategy or emergency override of {change}"
    requiring = find_approval_domain(facts, history.domain)
    suffix = f", as domains/{requiring} requires" if requiring else ""
    return f"another user must approve {change}{suffix}"


def why_changed(facts: Facts, revision: Revision) -> str:
    """Returns why later waves would get another release than the canary did, or an empty string if they would not."""
    return "" if revision.is_stable else changed_release(facts, revision)


def changed_release(facts: Facts, revision: Revision) -> str:
    """Describes a version that resolves to another digest than the revision recorded. Empty if there is none."""
    for name, digest in sorted(release_digests(facts, revision.owner, revision.spec).items()):
        if revision.record.release_digests.get(name) != digest:
            version = revision.spec.components[name].target_version
            return (
                f"the release of {name} {version} has changed since revision {revision.id} was created; run "
                f"`souverixctl rollout retry {revision.owner}/{revision.policy}` to start again with this release"
            )
    return ""


def why_missing(facts: Facts, revision: Revision, domain: str) -> str:
    """Describes a release of a revision that a domain cannot deliver yet. Empty if there is none."""
    supply_policy = AdmissionPolicy(facts, 0)
    for name, component in sorted(revision.spec.components.items()):
        version, digest = component.target_version, revision.record.release_digests.get(name)
        if digest is None:
            continue
        if all(
            each.claim.digest != digest
            for each in supply_policy.index.artifacts(domain, version, name)
        ):
            return f"domain {domain} has no artifact of version {version} of {name}"
        if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
            coverage = supply_policy.coverage(domain, version, name)
            if not coverage.is_verified:
                return coverage.message
    return why_payload_lost(facts, supply_policy.index, domain, revision.spec)


def why_payload_lost(
    facts: Facts, index: ReleaseIndex, domain: str, spec: policy_pb2.PolicySpec
) -> str:
    """Describes a payload of a policy's releases that must be uploaded again. Empty if there is none."""
    for name, component in sorted(spec.components.items()):
        for artifact in index.artifacts(domain, component.target_version, name):
            place = (artifact.claim.domain, artifact.subject)
            if payloads := [each for each in missing_content(facts, *place) if each.payload]:
                return f"{describe_missing(*place, payloads)}: {upload_command(*place)}"
    return ""
