"""The conditions that a revision must meet before it can update a domain's nodes.

Each domain checks the conditions against its local state, so the order in which records are replicated does not matter.
"""

from typing import NamedTuple

from controller.fleet.desired.change_rules import ConstraintLevel
from controller.fleet.revisions.edits import release_digests
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.exceptions import Restrictions, get_restrictions
from controller.fleet.state_view import StateView, get_resource_name
from controller.fleet.supply.missing_content import describe_missing, missing_content, upload_command
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.release_index import ReleaseIndex
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2


class SiteRevision(NamedTuple):
    """What an air-gapped site does with a policy once it has the same events as this controller."""

    #: The revision that the site installs, or None if it installs none.
    revision: Revision | None
    #: The newest revision that the site does not install yet, or None.
    withheld: Revision | None = None
    #: Why that revision is withheld, such as "it is not stable yet".
    reason: str = ""


def find_site_revision(history: PolicyHistory) -> SiteRevision:
    """Returns which revision a domain gets, and which newer one it does not get and why.

    Read `history` for the receiving domain, with `read_policy_history(state_view, owner, policy, domain)`. The
    result also holds for a connected domain, from which only unapproved, paused and aborted revisions are withheld.
    """
    latest, target = history.latest, history.target
    is_paused = target is not None and target.is_paused
    revision = None if is_paused else target
    if history.awaits_merge:
        return SiteRevision(
            revision, next(head for head in history.heads if head is not revision), "it awaits a merge revision"
        )
    if latest is None or latest is revision:
        return SiteRevision(revision)
    if not latest.is_approved:
        reason = "it awaits approval"
    elif latest.is_aborted:
        reason = "it was aborted"
    elif latest.is_paused:
        reason = "it is paused"
    else:
        reason = "it is not stable yet"
    if target is not None and is_paused and target is not latest:
        reason += ", and the stable revision is paused or being undone"
    return SiteRevision(revision, latest, reason)


def get_revision_restrictions(state_view: StateView, revision: Revision, domain: str, now_ms: int) -> Restrictions:
    """Returns the freezes, constraints and blockers that delay a revision in a domain at `now_ms`."""
    name = get_resource_name(revision.owner, f"policies/{revision.policy}")
    restrictions = get_restrictions(state_view, domain, name, now_ms)
    if blocker := explain_release_wait(state_view, revision, domain):
        restrictions.levels.append(ConstraintLevel(name, node_pb2.Constraints(), blocker=blocker))
    return restrictions


def explain_release_wait(state_view: StateView, revision: Revision, domain: str) -> str:
    """Returns why a revision's releases keep it from starting in a domain, or an empty string."""
    return why_release_changed(state_view, revision) or explain_missing_release(state_view, revision, domain)


def why_unapproved(history: PolicyHistory) -> str:
    """Returns why a policy is waiting for approval, or an empty string if it is not."""
    if history.latest is None or not history.awaits_approval:
        return ""
    change = f"revision {history.latest.id}"
    if history.latest.is_approved:
        change = f"the new strategy of {change}"
    approval_domain = history.latest.record.approval_domain
    suffix = f", as required by domains/{approval_domain}" if approval_domain else ""
    return f"a user other than the author must approve {change}{suffix}"


def why_release_changed(state_view: StateView, revision: Revision) -> str:
    """Describes a release that has changed during the revision's rollout, or returns an empty string."""
    return "" if revision.is_stable else describe_changed_release(state_view, revision)


def describe_changed_release(state_view: StateView, revision: Revision) -> str:
    """Describes a release whose digest has changed since the revision was created, or returns an empty string."""
    for name, digest in sorted(release_digests(state_view, revision.owner, revision.spec).items()):
        if revision.record.release_digests.get(name) != digest:
            version = revision.spec.components[name].target_version
            return (
                f"the release of {name} {version} has changed since revision {revision.id} was created; run "
                f"{format_renewal_command(state_view, revision, name)} to start again with this release"
            )
    return ""


def format_renewal_command(state_view: StateView, revision: Revision, component: str) -> str:
    """Returns the command that creates a revision with the current release of the version that `revision` declares.

    A retry repeats the latest revision, so it would not renew a rollback target, but restart the aborted version.
    """
    policy, version = f"{revision.owner}/{revision.policy}", revision.spec.components[component].target_version
    latest = read_policy_history(state_view, revision.owner, revision.policy).latest or revision
    latest_spec = latest.spec.components.get(component)
    if revision.is_stable and (latest_spec is None or latest_spec.target_version != version):
        return f"`souverixctl rollout undo {policy} --to-revision {revision.id}`"
    return f"`souverixctl rollout retry {policy}`"


def explain_missing_release(state_view: StateView, revision: Revision, domain: str) -> str:
    """Returns why a domain cannot deliver one of a revision's releases yet, or an empty string."""
    supply_policy = SupplyPolicyEvaluator(state_view, 0)
    for name, component in sorted(revision.spec.components.items()):
        version, digest = component.target_version, revision.record.release_digests.get(name)
        if digest is None:
            continue
        if all(artifact.claim.digest != digest for artifact in supply_policy.index.artifacts(domain, version, name)):
            return f"domain {domain} has no artifact for {name} {version}"
        if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
            coverage = supply_policy.coverage(domain, version, name)
            if not coverage.is_verified:
                return coverage.message
    return describe_lost_payload(state_view, supply_policy.index, domain, revision.spec)


def describe_lost_payload(state_view: StateView, index: ReleaseIndex, domain: str, spec: policy_pb2.PolicySpec) -> str:
    """Describes a lost payload that must be uploaded again, or returns an empty string.

    Checks the artifacts in `index` that the versions in `spec` resolve to in `domain`.
    """
    for name, component in sorted(spec.components.items()):
        for artifact in index.artifacts(domain, component.target_version, name):
            location = (artifact.claim.domain, artifact.subject)
            if payloads := [content for content in missing_content(state_view, *location, domain) if content.payload]:
                return f"{describe_missing(*location, payloads)}: {upload_command(*location)}"
    return ""
