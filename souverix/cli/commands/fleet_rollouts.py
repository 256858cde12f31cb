"""Rollout queries for `diff` and `apply`: previews, unfinished rollouts, and whether a policy can be pruned.

Pruning must not expose nodes to an unintended version. For example, if the files replace policy `old` with policy `new`
and both declare `sip`, then `old` is deleted only after `new` has finished rolling out. This design is specific to
Souverix.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from souverix.cli.commands.declarations import Declaration
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet_changes import ResourceChange, precedence_key
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.client.rollouts import prune_blockers
from souverix.v1 import artifact_pb2, policy_pb2, rollout_pb2


def preview_policy_change(
    session: Session,
    change: ResourceChange,
    earlier_changes: Sequence[ResourceChange],
    blockers: Sequence[str],
    *,
    thorough: bool,
) -> policy_pb2.PreviewPolicyResponse:
    """Previews a policy change, assuming that `earlier_changes` and the policies named in
    `blockers` have finished rolling out. The plan uses the artifacts in `earlier_changes`.

    Raises BadInput if the policy is invalid, and ApiError if the controller cannot compute a plan.
    """
    preceding_policies = {
        earlier_change.name: earlier_change.after
        for earlier_change in earlier_changes
        if earlier_change.kind is POLICIES and not earlier_change.blocker
    }
    for name in sorted(set(blockers) - {earlier_change.name for earlier_change in earlier_changes}):
        try:
            _, preceding_policies[name] = POLICIES.fetch(session, name)
        except ApiError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
            preceding_policies[name] = None
    request = policy_pb2.PreviewPolicyRequest(
        name=change.name, spec=change.after and change.after.spec, thorough=thorough
    )
    for name, policy in preceding_policies.items():
        request.preceding.add(name=name, spec=policy and policy.spec)
    for artifact in _find_used_artifacts(change, earlier_changes):
        request.artifacts.add(name=artifact.name, spec=artifact.spec)
    try:
        return session.connection.call(request)
    except ApiError as error:
        if error.code is not StatusCode.INVALID_ARGUMENT or error.metadata.get("field") in ("preceding", "artifacts"):
            raise
        raise BadInput(
            f"{change.subject} is invalid: {error.message}", "fix the resource file; nothing was changed"
        ) from error


def _find_used_artifacts(
    change: ResourceChange, earlier_changes: Sequence[ResourceChange]
) -> Iterator[artifact_pb2.Artifact]:
    """Yields the new or changed artifacts of the components that a policy declares before or after `change`."""
    specs = [policy.spec for policy in (change.before, change.after) if policy]
    components = {name for spec in specs for name in spec.components}
    versions = {each.target_version for spec in specs for each in spec.components.values()}
    for earlier_change in earlier_changes:
        if earlier_change.kind is ARTIFACTS and earlier_change.after and not earlier_change.blocker:
            release = earlier_change.after.spec
            # A version of the form COMPONENT-VERSION can refer to another component's artifact.
            if release.component in components or f"{release.component}-{release.version}" in versions:
                yield earlier_change.after


def find_prune_blockers(
    session: Session, change: ResourceChange, pending_changes: Collection[ResourceChange]
) -> list[str]:
    """Returns the policies that must finish rolling out before `change` can delete its policy. Raises ApiError.

    `pending_changes` lists the changes in the current `apply` run that have not taken effect yet, including
    failed changes.
    """
    if change.kind is not POLICIES or change.after is not None:
        return []
    domain, components = change.before.domain, _fetch_active_components(session, change.before)
    prefix = f"domains/{domain}/policies/"
    edits = [other for other in pending_changes if other.name.startswith(prefix)]
    # A constraints-only policy is deleted last, because any pending policy in its domain could be its replacement.
    if not components:
        return sorted(edit.name for edit in edits if edit.after is not None)
    # Deleted policies are included, because their values remain on nodes until the deletion has rolled out.
    request = rollout_pb2.ListRolloutsRequest(domain=domain)
    components_by_rollout: dict[str, set[str]] = {
        rollout.name: _fetch_historical_components(session, rollout.name)
        for rollout in session.connection.fetch_all(request).rollouts
        if rollout.name.startswith(prefix) and not rollout.complete
    }
    for edit in edits:
        if edit.after is not None:
            before = edit.before.spec.components if edit.before else ()
            components_by_rollout.setdefault(edit.name, set()).update(before, edit.after.spec.components)
        elif precedence_key(edit.before) < precedence_key(change.before):
            # Delete the lower-precedence policy first. Otherwise its values would take effect when this policy is
            # deleted.
            components_by_rollout.setdefault(edit.name, set()).update(edit.before.spec.components)
        else:
            components_by_rollout.pop(edit.name, None)
    return prune_blockers(
        components, ((name, policy_components, False) for name, policy_components in components_by_rollout.items())
    )


def find_unfinished_rollouts(
    session: Session, declarations: Sequence[Declaration], changes: Sequence[ResourceChange]
) -> list[rollout_pb2.Rollout]:
    """Returns the rollouts of unchanged policies that have not reached all their nodes. Raises ApiError."""
    names = {declaration.resource.name for declaration in declarations if declaration.kind is POLICIES}
    unchanged_names = sorted(names - {change.name for change in changes})
    return [
        rollout
        for rollout in (_fetch_rollout(session, name) for name in unchanged_names)
        if not rollout.complete or any(wave.failed or wave.stuck or wave.blocked for wave in rollout.waves)
    ]


def _fetch_active_components(session: Session, policy: policy_pb2.Policy) -> set[str]:
    """Returns the components of a policy's latest and stable revisions."""
    components = set(policy.spec.components)
    if policy.stable_revision != policy.latest_revision:
        request = policy_pb2.ListPolicyRevisionsRequest(name=policy.name)
        for revision in session.connection.fetch_all(request).revisions:
            if revision.id == policy.stable_revision:
                components.update(revision.spec.components)
    return components


def _fetch_historical_components(session: Session, policy: str) -> set[str]:
    """Returns the component names from all retained revisions of a policy.

    Nodes may run any of these revisions until the rollout completes.
    """
    request = policy_pb2.ListPolicyRevisionsRequest(name=policy)
    revisions = session.connection.fetch_all(request).revisions
    return {name for revision in revisions for name in revision.spec.components}


def _fetch_rollout(session: Session, name: str) -> rollout_pb2.Rollout:
    return session.connection.call(rollout_pb2.GetRolloutRequest(name=name)).rollout
