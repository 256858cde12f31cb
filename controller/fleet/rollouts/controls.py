"""User actions on a policy rollout: approve, pause, resume, abort, retry, promote and undo."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from controller.fleet.declared_secrets import find_restored_secrets
from controller.fleet.revisions import decisions
from controller.fleet.revisions.brakes import draft_release, iter_engaged_brakes
from controller.fleet.revisions.decisions import DecisionLogDraft, RolloutId, Writer
from controller.fleet.revisions.edits import draft_revision, draft_spec, extract_snapshot
from controller.fleet.revisions.history import PolicyHistory, with_snapshot
from controller.fleet.revisions.merges import why_unmerged
from controller.fleet.revisions.revision import Revision
from controller.fleet.revisions.undo import build_undo_content
from controller.fleet.rollouts.domain_rollouts import DomainRollout, list_finished_revisions
from controller.fleet.rollouts.preconditions import describe_changed_release
from controller.fleet.state_view import StateView
from federation.errors import NotFound, WrongState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1 import rollout_pb2


def draft_policy_action(
    state_view: StateView,
    write: Writer,
    history: PolicyHistory,
    request: rollout_pb2.ControlRolloutRequest,
    principal: str,
    now_ms: int,
) -> str:
    """Drafts a user's action on a policy, and returns the ID of the revision that it affects or creates.

    The caller authorizes the action.
    Raises `NotFound` for an unknown policy or revision, and `WrongState` if the action would have no effect.
    """
    if history.latest is None:
        raise NotFound(f"{history.name} not found on this controller", subject=history.name, domain=history.owner)
    action = _PolicyAction(state_view, write, history, history.latest, request, principal, now_ms)
    handlers: dict[int, Callable[[], str]] = {
        rollout_pb2.ROLLOUT_ACTION_APPROVE: action.approve,
        rollout_pb2.ROLLOUT_ACTION_PAUSE: lambda: action.stop(history.target),
        rollout_pb2.ROLLOUT_ACTION_ABORT: lambda: action.stop(history.current),
        rollout_pb2.ROLLOUT_ACTION_RESUME: action.resume,
        rollout_pb2.ROLLOUT_ACTION_RETRY: action.retry,
        rollout_pb2.ROLLOUT_ACTION_PROMOTE: action.promote,
        rollout_pb2.ROLLOUT_ACTION_UNDO: action.undo,
    }
    return handlers[request.action]()


def undo_target(history: PolicyHistory) -> Revision | None:
    """Returns the revision that an undo restores by default: the newest usable revision that differs from the
    latest.

    There is no default after concurrent edits, because each side's revision lacks the other side's changes.
    """
    target = _first(
        revision
        for revision in history.revisions
        if revision.is_approved
        and not (revision.is_aborted or revision.is_loser)
        and _has_different_content(revision, history.revisions[0])
    )
    return None if target is None or _follows_concurrent_edits(history, target) else target


def _follows_concurrent_edits(history: PolicyHistory, earlier: Revision) -> bool:
    """Returns whether a merge lies between an earlier revision and the policy's content."""
    newer = history.revisions[: history.revisions.index(earlier)]
    return history.awaits_merge or any(revision.branches for revision in newer)


def draft_user_stop(
    state_view: StateView, rollout: RolloutId, request: rollout_pb2.ControlRolloutRequest, principal: str, now_ms: int
) -> DecisionLogDraft | None:
    """Drafts a user's pause or abort of a policy or job rollout.

    Repeating an action replaces the user's earlier entry. The new entry has a new ID, so a concurrent resume does not
    clear it.

    Args:
        state_view: The state to read.
        rollout: The rollout to stop.
        request: Provides the action (pause or abort) and the reason.
        principal: The requesting user.
    """
    draft = decisions.draft_stop(
        state_view,
        rollout,
        rollout.owner,
        cause=f"{principal} {now_ms} {decisions.read_decisions(state_view, rollout).resumes}",
        abort=request.action == rollout_pb2.ROLLOUT_ACTION_ABORT,
        reason=request.reason,
        principal=principal,
        now_ms=now_ms,
    )
    if draft is not None:
        stops = draft[1].stops
        *earlier_stops, new_stop = stops
        for stop in earlier_stops:
            if (stop.principal, stop.abort) == (principal, new_stop.abort):
                stops.remove(stop)
    return draft


def stop_locally(
    state_view: StateView,
    write: Writer,
    rollout: RolloutId,
    domain: str,
    *,
    principal: str,
    reason: str,
    now_ms: int,
    abort: bool = False,
) -> None:
    """Drafts a user's pause or abort of an inherited rollout, for one subtree. The caller authorizes the action.

    The revision or job need not have been replicated yet. The stop also covers the earlier revisions that the subtree
    has not run. A revision without a strategy can only be paused.

    Args:
        state_view: The state to read.
        write: Drafts one event.
        rollout: The revision or job to stop.
        domain: The root of the subtree. It must be a descendant of the rollout's owner.
        principal: The requesting user.
        reason: The explanation shown to users.
        abort: Whether to abort instead of pausing.
    """
    resumes = decisions.read_local_decisions(state_view, rollout, domain).resumes
    domain_rollout = DomainRollout(domain, rollout.owner, f"policies/{rollout.name}")
    record = None if rollout.is_job else domain_rollout.key_in(domain).read(state_view)
    if draft := decisions.draft_local_stop(
        state_view,
        rollout,
        domain,
        cause=f"{principal} {now_ms} {resumes}",
        abort=abort,
        reason=reason,
        principal=principal,
        now_ms=now_ms,
        rollout_record=record or DomainRolloutRecord(),
        finished_revisions=[] if rollout.is_job else list_finished_revisions(state_view, domain_rollout),
    ):
        write(*draft[0], draft[1])


@dataclass(frozen=True)
class _PolicyAction:
    """Handles one ControlRollout request. Each public method drafts an action and returns the affected revision ID."""

    state_view: StateView
    write: Writer
    history: PolicyHistory
    latest: Revision
    request: rollout_pb2.ControlRolloutRequest
    principal: str
    now_ms: int

    def approve(self) -> str:
        """Approves the latest revision together with the current strategy."""
        self._require_latest()
        if reason := describe_changed_release(self.state_view, self.latest):
            raise self._wrong_state_error(reason)
        strategy = self.history.last_spec.strategy
        draft = decisions.draft_approval(self.state_view, self.latest.rollout, self.principal, strategy, self.now_ms)
        return self._write_decisions(self.latest, draft)

    def stop(self, default: Revision | None) -> str:
        """Pauses or aborts the requested revision, or `default` if the request specifies none.

        If `default` is stable or held for a merge, and a newer revision awaits approval, that one is stopped instead.
        """
        if default is None or ((default.is_stable or default.is_held_for_merge) and not self.latest.is_approved):
            default = self.latest
        revision = self._requested_revision() or default
        if self.request.action == rollout_pb2.ROLLOUT_ACTION_ABORT:
            self._require_staged(revision)
        draft = draft_user_stop(self.state_view, revision.rollout, self.request, self.principal, self.now_ms)
        return self._write_decisions(revision, draft)

    def resume(self) -> str:
        """Resumes the requested revision, or by default the paused revision that nodes are waiting for."""
        paused_revision = _first(
            candidate for candidate in (self.history.target, self.latest) if candidate and candidate.decisions.is_paused
        )
        revision = self._requested_revision() or paused_revision or self.history.current or self.latest
        if release := draft_release(self.state_view, self.history):
            self._write_decisions(revision, release)
        elif not revision.is_paused:
            self._require_staged(revision)
        if revision.is_aborted:
            raise self._wrong_state_error(
                f"revision {revision.id} was aborted and cannot be resumed; fix the policy, or run "
                f"{self._format_command('retry')} or {self._format_command('undo')}"
            )
        is_stable = revision.stable_ms is not None
        inherited = [hold.as_pause() for hold in revision.holds if hold.revision != revision.id]
        if revision.is_merge:
            inherited += (stop for stop in revision.decisions.stops if not stop.is_local)
        draft = decisions.draft_resume(self.state_view, revision.rollout, is_stable=is_stable, inherited=inherited)
        return self._write_decisions(revision, draft)

    def retry(self) -> str:
        """Creates a new revision with the same content as the latest revision."""
        self._require_latest()
        is_stopped = self.latest.is_paused or any(iter_engaged_brakes(self.state_view, self.history))
        if self.latest.is_approved and not (is_stopped or describe_changed_release(self.state_view, self.latest)):
            self._require_staged(self.latest)
        return self._repeat_latest(f"retry of {self.latest.id}")

    def promote(self) -> str:
        """Creates a new revision with the same content as the latest revision, and with all waves open."""
        self._require_latest()
        self._require_staged(self.latest)
        if self.latest.is_aborted:
            raise self._wrong_state_error(
                f"revision {self.latest.id} was aborted and cannot be promoted; fix the policy, or first run "
                f"{self._format_command('retry')}"
            )
        if self.latest.skips_waves:
            raise self._wrong_state_error(
                f"revision {self.latest.id} already skips its waves; {self._format_command('status')} shows what it "
                "is waiting for"
            )
        return self._repeat_latest(f"promotion of {self.latest.id}, skipping waves", skip_waves=True)

    def undo(self) -> str:
        """Creates a new revision with the content of an earlier revision. It keeps the strategy and rotated secrets."""
        target_revision = self._requested_revision() or undo_target(self.history)
        if target_revision is None and (
            self.history.awaits_merge or any(revision.branches for revision in self.history.revisions)
        ):
            raise self._wrong_state_error(
                "concurrent edits have no single earlier revision; choose one from "
                f"{self._format_command('history')}, and pass --to-revision"
            )
        if target_revision is None:
            raise self._wrong_state_error("there is no earlier revision to roll back to; edit or delete the policy")
        if not (self.history.awaits_merge or _has_different_content(target_revision, self.latest)):
            problem = f"the policy already has the content of revision {target_revision.id}"
            if self.request.skip_waves:
                problem += f"; to skip its waves, run {self._format_command('promote')}"
            raise self._wrong_state_error(problem)
        content = build_undo_content(self.history, target_revision)
        if not self.request.revision and (fields := find_restored_secrets(self.history, content)):
            raise self._wrong_state_error(
                f"the undo would restore the replaced secret {fields[0]}; if that value may still be used, pass "
                f"--to-revision {target_revision.id}"
            )
        spec = None if target_revision.is_deletion else with_snapshot(self.history.last_spec, content)
        suffix = ", skipping waves" if self.request.skip_waves else ""
        revision = draft_revision(
            self.state_view,
            self.write,
            self.history,
            spec,
            author=self.principal,
            now_ms=self.now_ms,
            cause=self._format_cause(f"undo to {target_revision.id}{suffix}"),
            skip_waves=self.request.skip_waves,
            is_undo=True,
        )
        draft_spec(self.state_view, self.write, self.history, spec, self.now_ms)
        return revision

    def _repeat_latest(self, cause: str, *, skip_waves: bool = False) -> str:
        """Creates a new revision with the policy's content, and returns its ID."""
        if self.latest.is_under_review:
            # Rewriting the spec changes its etag, so that an approval based on an earlier read is rejected.
            draft_spec(self.state_view, self.write, self.history, self.history.spec, self.now_ms)
        return draft_revision(
            self.state_view,
            self.write,
            self.history,
            self.history.spec,
            author=self.principal,
            now_ms=self.now_ms,
            cause=self._format_cause(cause),
            skip_waves=skip_waves,
        )

    def _requested_revision(self) -> Revision | None:
        """Returns the revision specified in the request, or None if the field is empty. Raises `NotFound`."""
        revision_id, name = self.request.revision, self.history.name
        revision = self.history.find(revision_id)
        if revision_id and revision is None:
            raise NotFound(
                f"{name} has no revision {revision_id[:80]!r}; {self._format_command('history')} lists its revisions",
                subject=name,
            )
        return revision

    def _require_latest(self) -> None:
        if reason := why_unmerged(self.state_view, self.history):
            raise self._wrong_state_error(reason)
        if self._requested_revision() not in (None, self.latest):
            raise self._wrong_state_error(f"revision {self.request.revision} was superseded by {self.latest.id}")

    def _require_staged(self, revision: Revision) -> None:
        is_rollback_target = revision is self.history.target and self.history.is_staged
        if not (revision.is_staged or is_rollback_target):
            raise self._wrong_state_error(
                f"revision {revision.id} has no strategy, so it applies to all nodes at once; edit the policy, or run "
                f"{self._format_command('undo')}"
            )

    def _write_decisions(self, revision: Revision, draft: DecisionLogDraft | None) -> str:
        if draft is not None:
            self.write(*draft[0], draft[1])
        return revision.id

    def _format_cause(self, action: str) -> str:
        return f"{action}: {self.request.reason}" if self.request.reason else action

    def _format_command(self, verb: str) -> str:
        return f"`souverixctl rollout {verb} {self.history.owner}/{self.history.policy}`"

    def _wrong_state_error(self, problem: str) -> WrongState:
        return WrongState(f"{self.history.name}: {problem}", subject=self.history.name)


def _has_different_content(first: Revision, second: Revision) -> bool:
    return (first.is_deletion, extract_snapshot(first.spec)) != (second.is_deletion, extract_snapshot(second.spec))


def _first(revisions: Iterable[Revision]) -> Revision | None:
    return next(iter(revisions), None)
