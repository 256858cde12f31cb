"""What `diff` and `apply` need to know about rollouts: plans, unfinished rollouts, and when a policy can be pruned."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from souverix.cli.commands.declarations import Declaration
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet_changes import Change, precedence_of
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.client.rollouts import prune_blockers
from souverix.v1 import policy_pb2, rollout_pb2


def preview_of(
    session: Session,
    change: Change,
    earlier: Sequence[Change],
    blockers: Sequence[str],
    *,
    thorough: bool,
) -> policy_pb2.PreviewPolicyResponse:
    """Returns the plan of a policy change, assuming that the `earlier` changes and its `blockers` are complete.

    Raises BadInput if the policy is invalid, and Refused if the controller cannot plan it.
    """
    preceding = {
        each.name: each.after for each in earlier if each.kind is POLICIES and not each.blocker
    }
    for name in sorted(set(blockers) - {each.name for each in earlier}):
        try:
            _, preceding[name] = POLICIES.fetch(session, name)
        except Refused as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
            preceding[name] = None
    request = policy_pb2.PreviewPolicyRequest(
        name=change.name, spec=change.after and change.after.spec, thorough=thorough
    )
    for name, policy in preceding.items():
        request.preceding.add(name=name, spec=policy and policy.spec)
    try:
        return session.connection.call(request)
    except Refused as error:
        if (
            error.code is not StatusCode.INVALID_ARGUMENT
            or error.metadata.get("field") == "preceding"
        ):
            raise
        raise BadInput(
            f"{change.subject} is invalid: {error.message}", "correct its file; nothing was changed"
        ) from error


def blockers_of(session: Session, change: Change, pending: Collection[Change]) -> list[str]:
    """Returns the policies that must complete before `change` may delete a policy. Raises Refused.

    `pending` are the changes of the same `apply` that have not taken effect, including those that failed.
    """
    if change.kind is not POLICIES or change.after is not None:
        return []
    domain, components = change.before.domain, _components_in_use(session, change.before)
    prefix = f"domains/{domain}/policies/"
    edits = [each for each in pending if each.name.startswith(prefix)]
    if not components:  # Its constraints must not disappear because the replacement was rejected.
        return sorted(each.name for each in edits if each.after is not None)
    # This includes deleted policies, whose values stay on nodes until the deletion is complete.
    request = rollout_pb2.ListRolloutsRequest(domain=domain)
    unfinished: dict[str, set[str]] = {
        each.name: _components_in_history(session, each.name)
        for each in session.connection.fetch_all(request).rollouts
        if each.name.startswith(prefix) and not each.complete
    }
    for edit in edits:
        if edit.after is not None:
            before = edit.before.spec.components if edit.before else ()
            unfinished.setdefault(edit.name, set()).update(before, edit.after.spec.components)
        elif precedence_of(edit.before) < precedence_of(change.before):
            # The weaker policy must be gone first, or this deletion would uncover its values.
            unfinished.setdefault(edit.name, set()).update(edit.before.spec.components)
        else:
            unfinished.pop(edit.name, None)
    return prune_blockers(components, ((name, held, False) for name, held in unfinished.items()))


def unfinished_rollouts(
    session: Session, declared: Sequence[Declaration], changes: Sequence[Change]
) -> list[rollout_pb2.Rollout]:
    """Returns the rollouts of unchanged policies that some nodes do not run yet. Raises Refused."""
    names = {each.resource.name for each in declared if each.kind is POLICIES}
    unchanged = sorted(names - {change.name for change in changes})
    return [
        rollout
        for rollout in (_rollout_of(session, name) for name in unchanged)
        if not rollout.complete
        or any(wave.failed or wave.stuck or wave.blocked for wave in rollout.waves)
    ]


def _components_in_use(session: Session, policy: policy_pb2.Policy) -> set[str]:
    """Returns the components of a policy's latest and stable revisions."""
    components = set(policy.spec.components)
    if policy.stable_revision != policy.latest_revision:
        request = policy_pb2.ListPolicyRevisionsRequest(name=policy.name)
        for revision in session.connection.fetch_all(request).revisions:
            if revision.id == policy.stable_revision:
                components.update(revision.spec.components)
    return components


def _components_in_history(session: Session, policy: str) -> set[str]:
    """Returns the components of all retained revisions. Until a policy is complete, nodes can hold any of them."""
    request = policy_pb2.ListPolicyRevisionsRequest(name=policy)
    revisions = session.connection.fetch_all(request).revisions
    return {name for revision in revisions for name in revision.spec.components}


def _rollout_of(session: Session, name: str) -> rollout_pb2.Rollout:
    return session.connection.call(rollout_pb2.GetRolloutRequest(name=name)).rollout
