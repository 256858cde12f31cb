"""A subtree's decisions about an inherited rollout: pause, abort, resume and retry. `decisions.py` stores them."""

from collections.abc import Iterator

from controller.fleet.revisions import decisions
from controller.fleet.revisions.brakes import draft_release
from controller.fleet.revisions.decisions import DecisionLog, DecisionLogDraft, RolloutId, Writer, parse_generation
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.revisions.holds import is_manual
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.controls import stop_locally
from controller.fleet.rollouts.domain_rollouts import DomainRollout, list_finished_revisions
from controller.fleet.rollouts.jobs import Job, read_job
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from federation.errors import WrongState
from souverix.internal.v1.revisions_pb2 import RolloutStop
from souverix.v1.rollout_pb2 import (
    ROLLOUT_ACTION_ABORT,
    ROLLOUT_ACTION_PAUSE,
    ROLLOUT_ACTION_RESUME,
    ROLLOUT_ACTION_RETRY,
    ControlRolloutRequest,
)

#: The actions that a domain can apply to its share of an inherited rollout.
LOCAL_ACTIONS = (ROLLOUT_ACTION_PAUSE, ROLLOUT_ACTION_ABORT, ROLLOUT_ACTION_RESUME, ROLLOUT_ACTION_RETRY)


def draft_local_action(
    state_view: StateView,
    write: Writer,
    domain_rollout: DomainRollout,
    source: PolicyHistory | Job,
    request: ControlRolloutRequest,
    principal: str,
    now_ms: int,
) -> str:
    """Drafts one of the `LOCAL_ACTIONS` for the subtree of `domain_rollout.domain`. The caller authorizes the action.

    Args:
        state_view: The state to read.
        write: Drafts one event.
        domain_rollout: The rollout in a domain below the owner.
        source: The policy or job, as that domain sees it.
        request: Provides the action, the reason and the expected revision.
        principal: The requesting user.

    Returns:
        The ID of the affected revision, or an empty string for a job.

    Raises:
        WrongState: If the action is not allowed or would have no effect.
    """
    subject = source if isinstance(source, Job) else _select_revision(domain_rollout, source, request)
    if request.action == ROLLOUT_ACTION_ABORT and isinstance(subject, Revision):
        _check_abort(state_view, domain_rollout, subject)
    if request.action in (ROLLOUT_ACTION_PAUSE, ROLLOUT_ACTION_ABORT):
        stop_locally(
            state_view,
            write,
            subject.rollout,
            domain_rollout.domain,
            principal=principal,
            reason=request.reason,
            now_ms=now_ms,
            abort=request.action == ROLLOUT_ACTION_ABORT,
        )
    else:
        stops = decisions.read_local_decisions(state_view, subject.rollout, domain_rollout.domain).stops
        own_stops = [stop for stop in stops if stop.domain == domain_rollout.domain]
        is_retry = request.action == ROLLOUT_ACTION_RETRY
        release = draft_release(state_view, source) if isinstance(source, PolicyHistory) else None
        if release:
            write(*release[0], release[1])
        elif is_retry or not own_stops:
            _require_no_upstream_stop(domain_rollout, subject.decisions)
        # Without steps, a retry cannot repeat a failed update.
        has_steps = isinstance(subject, Job) or subject.is_staged
        if not (own_stops or release or (is_retry and has_steps)):
            raise _wrong_state_error(domain_rollout, "it is neither paused nor aborted there")
        # After a rollback, nodes attempt the revision again, so the same failures must stop it again.
        lifts_abort = not domain_rollout.is_job and any(stop.abort for stop in own_stops)
        key, record = decisions.draft_local_resume(
            state_view, subject.rollout, domain_rollout.domain, retry=is_retry or lifts_abort
        )
        write(*key, record)
    return "" if isinstance(subject, Job) else subject.id


def draft_end_of_holds(state_view: StateView, domain_rollout: DomainRollout) -> DecisionLogDraft | None:
    """Drafts a record of the revisions that have ended the holds of a domain's local stops, or returns None.

    For example, a zone aborts 2.0, the owner undoes it, and later releases 2.0 again. Without this record, the abort
    would hold the second release as soon as the undo is pruned from the history.
    """
    rollout, generations_by_stop = RolloutId(domain_rollout.owner, domain_rollout.id, ""), {}
    for stop in decisions.read_local_decisions(state_view, rollout, domain_rollout.domain).stops:
        if stop.domain != domain_rollout.domain or stop.replaced_generation or not is_manual(stop):
            continue
        if generations := [
            revision.generation
            for revision in read_policy_history(
                state_view, domain_rollout.owner, domain_rollout.id, domain_rollout.domain
            ).revisions
            if revision.generation > parse_generation(stop.revision)
            and not (revision.is_loser or stop.revision in revision.concurrent_ids or stop in revision.decisions.stops)
        ]:
            generations_by_stop[stop.id] = min(generations)
    if not generations_by_stop:
        return None
    return decisions.draft_replaced_stops(state_view, rollout, domain_rollout.domain, generations_by_stop)


def iter_local_stops(
    state_view: StateView, domain_rollout: DomainRollout
) -> Iterator[tuple[RolloutStop, Revision | Job]]:
    """Yields the effective local stops in a domain rollout's subtree, each with the revision or job that it stops."""
    tree = get_authority_table(state_view)
    kind = decisions.JOB_UID_PREFIX if domain_rollout.is_job else ""
    subject = RolloutId(domain_rollout.owner, domain_rollout.id, kind).local_subject
    writers = committed_state(state_view).domains_of_subject.get(subject, ())
    for domain in sorted({domain_rollout.domain, *writers} - {domain_rollout.owner}):
        if not tree.is_within(domain, domain_rollout.domain):
            continue
        sources: tuple[Revision | Job | None, ...]
        if domain_rollout.is_job:
            sources = (read_job(state_view, domain_rollout.name, domain),)
        else:
            history = read_policy_history(state_view, domain_rollout.owner, domain_rollout.id, domain)
            sources = (history.current, history.offered, history.target)
        yield from {
            stop.id: (stop, source)
            for source in sources
            if source is not None
            for stop in source.decisions.local_stops
            if stop.domain == domain
        }.values()


def _select_revision(domain_rollout: DomainRollout, history: PolicyHistory, request: ControlRolloutRequest) -> Revision:
    """Returns the revision that the subtree is rolling out. Raises `WrongState` if the action cannot apply to it."""
    revision = history.offered or history.current
    if revision is None:
        raise _wrong_state_error(domain_rollout, "it has no approved revision yet")
    if request.revision not in ("", revision.id):
        raise _wrong_state_error(domain_rollout, f"it is at revision {revision.id}")
    if request.action == ROLLOUT_ACTION_ABORT and not revision.is_staged:
        raise _wrong_state_error(
            domain_rollout,
            f"revision {revision.id} has no strategy, so it has no rollback target; you can pause it instead",
        )
    # After an abort, the nodes that are still moving are on their way to the rollback target.
    target = history.target
    is_pause = request.action == ROLLOUT_ACTION_PAUSE
    return target if is_pause and target and target.is_staged else revision


def _check_abort(state_view: StateView, domain_rollout: DomainRollout, revision: Revision) -> None:
    """Raises `WrongState` if a local abort would bypass the policy's enforcement or its approval requirement.

    Aborting a stable revision that the subtree has finished is an undo, which needs a second user if the revision did.
    A node that falls behind or moves in later does not make it unfinished. An air-gapped site is exempt, because it
    cannot ask the owner for an undo.
    """
    if revision.spec.enforced:
        raise _wrong_state_error(
            domain_rollout,
            f"the policy is enforced, so only an administrator of {domain_rollout.owner} can roll it back; you "
            "can pause it instead",
        )
    if revision.site or not (revision.needs_approval and revision.is_stable):
        return
    # A domain without a record is new, so its nodes have started with the stable revision.
    record = domain_rollout.key_in(domain_rollout.domain).read(state_view)
    is_idle = record is None or (record.revision == revision.id and not decisions.has_remaining_work(record))
    if is_idle or revision.id in list_finished_revisions(state_view, domain_rollout):
        raise _wrong_state_error(
            domain_rollout,
            f"revision {revision.id} was approved and has finished here, so rolling it back needs approval too; an "
            f"administrator of {domain_rollout.owner} can run "
            f"`souverixctl rollout undo {domain_rollout.owner}/{domain_rollout.id}`",
        )


def _require_no_upstream_stop(domain_rollout: DomainRollout, rollout_decisions: DecisionLog) -> None:
    """Raises `WrongState` if a stop is active that the rollout's domain cannot lift. The error reveals no other
    subtree.
    """
    for stop in rollout_decisions.stops:
        if not (stop.is_local and stop.domain == domain_rollout.domain):
            domain = stop.domain if stop.is_local else domain_rollout.owner
            raise _wrong_state_error(
                domain_rollout,
                f"it is {'aborted' if stop.abort else 'paused'} in all of {domain}, and only an "
                f"administrator of {domain} can lift that",
            )


def _wrong_state_error(domain_rollout: DomainRollout, problem: str) -> WrongState:
    return WrongState(f"{domain_rollout.name} in {domain_rollout.domain}: {problem}", subject=domain_rollout.name)
