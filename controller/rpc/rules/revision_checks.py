"""Admission steps that record policy revisions, approval requirements and emergency overrides."""

from __future__ import annotations

from controller.fleet.revisions.approvals import related_domains, required_since_ms
from controller.fleet.revisions.edits import draft_revision
from controller.fleet.revisions.history import PolicyHistory, histories_in, read_policy_history
from controller.fleet.revisions.marks import draft_emergency_override
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import get_resource_name, timestamp
from controller.rpc.rules.change import RecordChange
from controller.rpc.rules.freeze_checks import authorize_emergency
from federation.events.aspects import APPROVAL_REQUIREMENT, POLICY_HISTORY
from federation.events.identifiers import Key
from federation.events.invalid_values import MAX_SECONDS
from souverix.v1 import domain_pb2, job_pb2, policy_pb2


def history_before(change: RecordChange[policy_pb2.PolicySpec]) -> PolicyHistory:
    """Returns the policy's history as it was before the change."""
    return read_policy_history(
        change.before, change.key.domain, change.key.subject.partition("/")[2]
    )


def record_revision(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Records a policy edit as a new revision, unless the request has already updated the revision history.

    This must be the last admission step, because writes drafted by a step are visible in `change.before`.
    """
    history_key = Key(*change.key[:2], POLICY_HISTORY)
    if change.before.siblings(history_key) == change.after.siblings(history_key):
        draft_revision(
            change.before,
            change.context.write,
            history_before(change),
            change.new,
            author=change.caller.principal,
            now_ms=change.after.wall_ms,
        )


def record_requirement(change: RecordChange[domain_pb2.DomainSpec]) -> None:
    """Records the time from which a domain requires approval.

    The time is later than every existing edit and promotion, regardless of clock skew. A domain that is already subject
    to an ancestor's requirement inherits its start time, so that no pending revision becomes exempt.
    """
    was_required = change.old is not None and change.old.requires_approval
    if was_required or change.new is None or not change.new.requires_approval:
        return
    state_view, (domain, subject, _) = change.before, change.key
    is_new = domain not in change.after.state.authority.records
    known_domain = change.new.parent if is_new else domain
    times_ms = (
        max(revision.time_ms, revision.stable_ms or 0) + 1
        for related_domain in related_domains(state_view, known_domain)
        for history in histories_in(state_view, related_domain)
        for revision in history.revisions
    )
    start_ms = required_since_ms(state_view, known_domain) or max([change.after.wall_ms, *times_ms])
    # A descendant may have recorded the maximum timestamp, and anything later would be read as unset.
    start_time = timestamp(min(start_ms, MAX_SECONDS * 1000))
    change.context.write(
        domain, subject, APPROVAL_REQUIREMENT, APPROVAL_REQUIREMENT.message(start_time=start_time)
    )


def record_job_emergency(change: RecordChange[job_pb2.JobSpec]) -> None:
    """Records which freezes the author of an emergency job may override. Raises `AccessDenied`."""
    job = read_job(change.after, get_resource_name(*change.key[:2]))
    if job is not None and (reason := job.spec.override_constraints):
        emergency = authorize_emergency(
            change.context, change.authorizer, change.caller, change.key.domain, job.name, reason
        )
        key, marks = draft_emergency_override(change.after, job.rollout, emergency)
        change.context.write(*key, marks)
