"""A common view of policy and job rollouts, so that the engine can handle both the same way."""

from __future__ import annotations

from dataclasses import dataclass, field

from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.revisions.history import (
    PolicyHistory,
    get_policy_for_key,
    read_policy_history,
)
from controller.fleet.revisions.holds import is_manual
from controller.fleet.revisions.marks import Marks, RolloutId
from controller.fleet.rollouts import gates, jobs
from controller.fleet.rollouts.exceptions import (
    Restrictions,
    get_restrictions,
    parse_exception_subject,
)
from controller.fleet.rollouts.runs import DomainRun
from controller.fleet.state_view import StateView
from federation.events.identifiers import Key
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1.rollout_pb2 import RolloutStrategy


@dataclass(frozen=True, slots=True)
class Rollout:
    """The rollout of a policy or job, as the domain of `run` sees it."""

    run: DomainRun
    strategy: RolloutStrategy
    #: The ID of the current revision, or an empty string if none is approved.
    revision: str = ""
    #: The ID of the revision that nodes move to, or an empty string for none.
    target: str = ""
    #: Where the current revision's marks are stored.
    id: RolloutId | None = None
    is_staged: bool = True
    #: Whether the target has passed all waves.
    is_stable: bool = False
    is_paused: bool = False
    is_aborted: bool = False
    stop_reason: str = ""
    #: The users who stopped the rollout, such as "paused by user:alice", or an empty string.
    stopped_by: str = ""
    #: Why the latest change is waiting for approval, or an empty string.
    approval_blocker: str = ""
    skips_waves: bool = False
    #: See `RolloutRun.epoch`.
    epoch: str = ""
    history: PolicyHistory | None = field(default=None, compare=False)
    job: jobs.Job | None = field(default=None, compare=False)

    def matches_record(self, record: RolloutRun) -> bool:
        """Returns whether a domain's record refers to the same current revision and target."""
        return bool(record.holder) and (record.revision, record.target) == (
            self.revision,
            self.target,
        )


def read_rollout(state_view: StateView, run: DomainRun) -> Rollout | None:
    """Returns a run's rollout, or None if the job does not exist or the policy has never existed."""
    if run.is_job:
        job = jobs.read_job(state_view, run.name, run.domain)
        return _build_job_rollout(run, job) if job else None
    history = read_policy_history(state_view, run.owner, run.id, run.domain)
    return _build_policy_rollout(run, history) if history.latest else None


def owner_run_for_key(key: Key) -> DomainRun | None:
    """Returns the owner domain's run for the policy or job that a key belongs to, or None for unrelated keys."""
    if run := parse_exception_subject(key.domain, key.subject):
        return run._replace(domain=run.owner)
    if job := jobs.job_for_key(key):
        return DomainRun(job[0], job[0], f"jobs/{job[1]}")
    if policy := get_policy_for_key(key):
        return DomainRun(policy[0], policy[0], f"policies/{policy[1]}")
    return None


def read_run_record(state_view: StateView, run: DomainRun, domain: str) -> RolloutRun:
    """Returns a copy of a domain's progress record for a rollout, or an empty record if the domain has not
    written one.
    """
    return run.key_in(domain).read(state_view) or RolloutRun()


def get_step_restrictions(
    state_view: StateView, rollout: Rollout, now_ms: int, *, is_rollback: bool = False
) -> Restrictions:
    """Returns the freezes and constraints that apply to a node's update to the target revision, or to its rollback.

    `now_ms` is the current time in milliseconds since the epoch, which determines whether an exception applies.
    """
    domain, history = rollout.run.domain, rollout.history
    if job := rollout.job:
        return jobs.get_job_restrictions(state_view, job, domain, now_ms)
    if history is None or history.target is None or is_rollback:
        return get_restrictions(state_view, domain, rollout.run.name, now_ms)
    return gates.get_revision_restrictions(state_view, history.target, domain, now_ms)


def _build_policy_rollout(run: DomainRun, history: PolicyHistory) -> Rollout:
    current, target = history.current, history.target
    approval_blocker = gates.why_unapproved(history)
    if current is None:
        return Rollout(
            run,
            history.strategy,
            is_staged=False,
            is_stable=True,
            approval_blocker=approval_blocker,
            history=history,
        )
    return Rollout(
        run,
        history.strategy,
        revision=current.id,
        target=id_or_empty(target),
        id=current.rollout,
        is_staged=history.is_staged,
        is_stable=target is None or target.is_stable,
        is_paused=current.is_paused,
        is_aborted=current.is_aborted,
        stop_reason=_stop_reason(current.marks),
        stopped_by=_name_stopping_users(current.marks),
        approval_blocker=approval_blocker,
        skips_waves=current.skips_waves,
        epoch=f"{current.id}/{(target or current).marks.resumes}",
        history=history,
    )


def _build_job_rollout(run: DomainRun, job: jobs.Job) -> Rollout:
    return Rollout(
        run,
        job.spec.strategy,
        revision=job.revision,
        target=job.revision,
        id=job.rollout,
        is_stable=job.marks.stable_ms is not None,
        is_paused=job.marks.is_paused,
        is_aborted=job.marks.has_abort,
        stop_reason=_stop_reason(job.marks),
        stopped_by=_name_stopping_users(job.marks),
        approval_blocker=jobs.why_unapproved(job),
        epoch=f"{job.revision}/{job.marks.resumes}",
        job=job,
    )


def _stop_reason(marks: Marks) -> str:
    return next((stop.reason for stop in marks.stops if stop.reason), "")


def _name_stopping_users(marks: Marks) -> str:
    return ", ".join(
        f"{'aborted' if stop.abort else 'paused'} by {stop.principal}"
        for stop in marks.stops
        # The reason of a pause that is inherited from an earlier revision already names the user.
        if is_manual(stop) and stop.principal not in stop.reason
    )
