"""Rollout queries for `diff` and `apply`: unfinished rollouts, and whether a policy can be pruned.

Pruning must not expose nodes to an unintended version. For example, if the files replace policy `old` with policy `new`
and both declare `sip`, then `old` is deleted only after `new` has finished rolling out. This design is specific to
Souverix.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from souverix.cli.commands.declarations import Declaration, get_owner
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet_changes import ResourceChange, fetch_domain_depths, list_precedences
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError
from souverix.client.rollouts import is_job, prune_blockers
from souverix.v1 import artifact_pb2, policy_pb2, rollout_pb2


def find_prune_blockers(
    session: Session, change: ResourceChange, pending_changes: Collection[ResourceChange]
) -> list[str]:
    """Returns the policies that must finish rolling out before `change` can delete its resource. Raises ApiError.

    `pending_changes` lists the changes in the current `apply` run that have not taken effect yet, including
    failed changes.
    """
    if change.kind is ARTIFACTS and change.after is None:
        return [other.name for other in pending_changes if _prunes_user_of(other, change.before.spec)]
    if change.kind is not POLICIES or change.after is not None:
        return []
    domain, components = change.before.domain, _list_components(change)
    depths = fetch_domain_depths(session, domain) or {domain: 0}  # The path is unknown before the first sync.
    edits = [other for other in pending_changes if other.kind is POLICIES and _get_domain(other.name) in depths]
    # A constraints-only policy is deleted last, because any pending policy for its nodes could be its replacement.
    if not components:
        return sorted(edit.name for edit in edits if edit.after is not None)
    # Deleted policies are included, because their values remain on nodes until the deletion has rolled out.
    components_by_rollout: dict[str, set[str]] = {
        name: _fetch_historical_components(session, name)
        for name in _iter_incomplete_policies(session, domain, depths)
        if _get_domain(name) == domain or not _has_other_owner(session, name, get_owner(change.before))
    }
    components_by_rollout.pop(change.name, None)
    precedences = list_precedences(change, depths)
    for edit in edits:
        if edit.after is not None:
            before = edit.before.spec.components if edit.before else ()
            components_by_rollout.setdefault(edit.name, set()).update(before, edit.after.spec.components)
        elif edit.name == change.name:
            continue
        elif (other_precedences := list_precedences(edit, depths))[-1] < precedences[0]:
            # Delete the lower-precedence policy first. Otherwise its values would take effect when this policy is
            # deleted.
            components_by_rollout.setdefault(edit.name, set()).update(_list_components(edit))
        elif precedences[-1] < other_precedences[0]:
            components_by_rollout.pop(edit.name, None)
        else:
            # Each policy may override the other on some nodes, so wait until the change of precedence has rolled out.
            for prune in (change, edit):
                if len(list_precedences(prune, depths)) > 1:
                    components_by_rollout.setdefault(prune.name, set()).update(_list_components(edit))
    return prune_blockers(
        components, ((name, policy_components, False) for name, policy_components in components_by_rollout.items())
    )


def _prunes_user_of(change: ResourceChange, release: artifact_pb2.ArtifactSpec) -> bool:
    """Returns whether a change deletes a policy that declares a release, which is in use until then."""
    return (
        change.kind is POLICIES
        and change.after is None
        and any(
            (name, component.target_version) == (release.component, release.version)
            or component.target_version == f"{release.component}-{release.version}"
            for name, component in change.before.spec.components.items()
        )
    )


def _get_domain(policy: str) -> str:
    return policy.split("/")[1]


def _iter_incomplete_policies(session: Session, domain: str, depths: Mapping[str, int]) -> Iterator[str]:
    """Yields the policies that are rolling out in a domain's subtree, and in the ancestors that the user can read."""
    ancestors = [other for other, depth in depths.items() if depth < depths[domain]]
    for scope in (domain, *ancestors):
        request = rollout_pb2.ListRolloutsRequest(domain=scope, include_subtree=scope == domain)
        try:
            rollouts = session.connection.fetch_all(request).rollouts
        except ApiError as error:
            if scope == domain or error.code not in (StatusCode.PERMISSION_DENIED, StatusCode.NOT_FOUND):
                raise
        else:
            yield from (rollout.name for rollout in rollouts if not (rollout.complete or is_job(rollout)))


def _has_other_owner(session: Session, name: str, owner: str) -> bool:
    """Returns whether a policy is known not to come from `owner`'s files. A deleted policy's owner is unknown."""
    policy = _find_policy(session, name)
    return policy is not None and get_owner(policy) != owner


def _find_policy(session: Session, name: str) -> policy_pb2.Policy | None:
    try:
        return session.connection.call(policy_pb2.GetPolicyRequest(name=name)).policy
    except ApiError as error:
        if error.code is not StatusCode.NOT_FOUND:
            raise
        return None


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


def _list_components(prune: ResourceChange) -> set[str]:
    """Returns the components that a policy to prune declares, or may still set on nodes."""
    return {name for spec in (prune.before.spec, *prune.active_specs) for name in spec.components}


def _fetch_historical_components(session: Session, policy: str) -> set[str]:
    """Returns the component names from all retained revisions of a policy.

    Nodes may run any of these revisions until the rollout completes.
    """
    request = policy_pb2.ListPolicyRevisionsRequest(name=policy)
    revisions = session.connection.fetch_all(request).revisions
    return {name for revision in revisions for name in revision.spec.components}


def _fetch_rollout(session: Session, name: str) -> rollout_pb2.Rollout:
    return session.connection.call(rollout_pb2.GetRolloutRequest(name=name)).rollout
