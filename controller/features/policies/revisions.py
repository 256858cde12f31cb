"""Builds the API messages, blockers and warnings for a policy's revisions."""

from collections.abc import Iterator

from controller.features.rollouts.plan import format_name_list
from controller.fleet.audit.changes import truncate_value
from controller.fleet.declared_secrets import find_restored_secrets
from controller.fleet.domain_rules import find_approval_domain
from controller.fleet.revisions.edits import describe_unstaged_hold, find_retained_holds, is_same_revision
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.revisions.merges import why_unmerged
from controller.fleet.revisions.revision import Revision
from controller.fleet.revisions.undo import build_undo_content
from controller.fleet.rollouts.controls import undo_target
from controller.fleet.rollouts.preconditions import describe_changed_release, why_release_changed, why_unapproved
from controller.fleet.state_view import StateView
from federation.state.state import FederationState
from souverix.v1 import policy_pb2


def add_revisions(policy: policy_pb2.Policy, state_view: StateView, history: PolicyHistory) -> None:
    """Fills in the revision status of a policy."""
    policy.latest_revision, policy.current_revision, policy.stable_revision = (
        revision.id if revision else "" for revision in (history.latest, history.current, history.stable)
    )
    policy.awaits_approval = history.awaits_approval
    if (current := history.current) and current.is_aborted:
        policy.degraded_reason = f"revision {current.id} was aborted {_stop_reason(current)}"
    elif current:
        policy.paused = current.decisions.is_paused or bool(why_release_changed(state_view, current))


def build_revision_message(
    state_view: StateView, history: PolicyHistory, revision: Revision
) -> policy_pb2.PolicyRevision:
    """Converts a revision to its API message."""
    record, decisions = revision.record, revision.decisions
    state, reason = _get_revision_state(state_view, history, revision)
    undo_content = build_undo_content(history, revision)
    return policy_pb2.PolicyRevision(
        id=revision.id,
        spec=record.spec,
        author=record.author,
        create_time=record.create_time,
        cause=record.cause,
        deleted=record.deleted,
        state=state,
        reason=reason,
        approver=decisions.approval.approver if decisions.approval else "",
        release_digests=record.release_digests,
        parents=revision.parents,
        is_undo_target=revision is undo_target(history),
        undo_spec=None if undo_content == record.spec else undo_content,
    )


def iter_revision_blockers(
    state: FederationState, history: PolicyHistory, spec: policy_pb2.PolicySpec | None
) -> Iterator[str]:
    """Yields the blockers that need user action after an edit, or after a deletion if `spec` is None."""
    previous_spec, latest_revision = history.last_spec, history.latest
    if spec and history.spec and is_same_revision(spec, previous_spec):
        if latest_revision and latest_revision.decisions.is_paused:
            status = "aborted" if latest_revision.is_aborted else "paused"
            yield f"the edit does not create a new revision, and revision {latest_revision.id} remains {status}"
        if spec.strategy != previous_spec.strategy and latest_revision and latest_revision.is_under_review:
            yield "the new strategy requires another user's approval"
        return
    if spec and (problem := describe_unstaged_hold(history, spec)):
        yield problem
    elif spec and (spec.HasField("strategy") or not history.is_staged):
        for hold, paths in find_retained_holds(history, spec):
            yield (
                f"the rollout stays paused: {hold.describe()}, and the edit retains its change to "
                f"{format_name_list(map(truncate_value, paths))}; to continue, run "
                f"`souverixctl rollout resume {history.owner}/{history.policy}` after the edit"
            )
    if previous_spec.strategy.needs_approval or (spec and spec.strategy.needs_approval):
        yield "the strategy requires another user's approval"
    if domain := find_approval_domain(state, history.owner):
        yield f"domain {domain} requires another user's approval"


def removal_warnings(history: PolicyHistory) -> Iterator[str]:
    """Yields a warning if removing a policy's strategy would skip the rest of an unfinished or aborted rollout."""
    if (current := history.current) and not (current.is_stable or current.is_deletion):
        yield (
            f"revision {current.id} has not finished rolling out; without a strategy, it will apply "
            "to all nodes at once, with no canary"
        )


def order_warnings(spec: policy_pb2.PolicySpec) -> Iterator[str]:
    """Yields a warning if the component order lists undeclared components.

    This is not an error, because an undo can remove components while keeping the strategy.
    """
    if names := [truncate_value(name) for name in spec.strategy.component_order if name not in spec.components]:
        yield f"componentOrder lists {format_name_list(names)}, which the policy does not declare"


def secret_warnings(history: PolicyHistory, spec: policy_pb2.PolicySpec) -> Iterator[str]:
    """Yields a warning if an edit, such as an undo or a revert, restores secrets that were replaced."""
    if restored_secrets := find_restored_secrets(history, spec):
        yield (
            f"the edit restores a replaced secret: {format_name_list(restored_secrets)}; set a new "
            "value if the earlier value must no longer be used"
        )


def _get_revision_state(
    state_view: StateView, history: PolicyHistory, revision: Revision
) -> tuple[policy_pb2.RevisionState, str]:
    """Returns a revision's API state and the reason for that state."""
    if revision.is_aborted:
        return policy_pb2.REVISION_STATE_ABORTED, _stop_reason(revision)
    if history.awaits_merge and revision in history.heads:
        return policy_pb2.REVISION_STATE_PAUSED, why_unmerged(state_view, history)
    if revision is history.latest and not revision.is_approved:
        return policy_pb2.REVISION_STATE_AWAITING_APPROVAL, why_unapproved(history)
    if revision is history.stable:
        reason = f"paused {_stop_reason(revision)}" if revision.decisions.is_paused else ""
        if revision.is_under_review and not reason:
            reason = describe_changed_release(state_view, revision)
        return policy_pb2.REVISION_STATE_STABLE, reason
    if revision is not history.current:
        return policy_pb2.REVISION_STATE_SUPERSEDED, _explain_superseded(history, revision)
    if revision.is_held_for_merge and not revision.decisions.is_paused:
        return policy_pb2.REVISION_STATE_PAUSED, "nodes wait for the merge with a concurrent edit"
    reason = _stop_reason(revision) if revision.is_paused else why_release_changed(state_view, revision)
    return policy_pb2.REVISION_STATE_PAUSED if reason else policy_pb2.REVISION_STATE_PROGRESSING, reason


def _explain_superseded(history: PolicyHistory, revision: Revision) -> str:
    if child := next((other for other in history.revisions if revision.id in other.parents), None):
        return f"merged into {child.id}"
    return "lost to a concurrent edit" if revision.is_loser else ""


def _stop_reason(revision: Revision) -> str:
    """Describes who paused or aborted a revision, and why."""
    stop = revision.decisions.stops[0]
    return f"by {stop.principal}: {stop.reason}" if stop.reason else f"by {stop.principal}"
