"""What users do to the rollout of a policy: approve, pause, resume, abort, retry, undo and override."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from controller.fleet.facts import Facts
from controller.fleet.revisions import marks
from controller.fleet.revisions.edits import domain_views, draft_revision, draft_spec, snapshot_of
from controller.fleet.revisions.history import PolicyHistory, Revision, with_snapshot
from controller.fleet.revisions.marks import Draft, RolloutId, Writer
from controller.fleet.rollouts.gates import changed_release
from federation.errors import NotFound, WrongState
from souverix.internal.v1.revisions_pb2 import EmergencyOverride
from souverix.v1 import rollout_pb2


def control(
    facts: Facts,
    write: Writer,
    history: PolicyHistory,
    request: rollout_pb2.ControlRolloutRequest,
    principal: str,
    now_ms: int,
    override_domain: str = "",
) -> str:
    """Drafts a user's action on a policy, and returns the ID of the revision that it affects or creates.

    The caller authorizes the action. `override_domain` is the topmost domain whose freezes the user may override.
    Raises `NotFound` for an unknown policy or revision, and `WrongState` if the action would have no effect.
    """
    if history.latest is None:
        raise NotFound(
            f"{history.name} is not known here", subject=history.name, domain=history.owner
        )
    action = _Action(facts, write, history, history.latest, request, principal, now_ms)
    handlers: dict[int, Callable[[], str]] = {
        rollout_pb2.ROLLOUT_ACTION_APPROVE: action.approve,
        rollout_pb2.ROLLOUT_ACTION_PAUSE: lambda: action.stop(history.target),
        rollout_pb2.ROLLOUT_ACTION_ABORT: lambda: action.stop(history.current),
        rollout_pb2.ROLLOUT_ACTION_RESUME: action.resume,
        rollout_pb2.ROLLOUT_ACTION_RETRY: action.retry,
        rollout_pb2.ROLLOUT_ACTION_UNDO: action.undo,
        rollout_pb2.ROLLOUT_ACTION_OVERRIDE: lambda: action.override(override_domain),
    }
    return handlers[request.action]()


def undo_target(history: PolicyHistory) -> Revision | None:
    """Returns the revision that an undo restores by default: the newest usable one with different content."""
    return _first(
        each
        for each in history.revisions
        if each.is_approved
        and not (each.is_aborted or each.is_loser)
        and _differ(each, history.revisions[0])
    )


def stopped_by_user(
    facts: Facts,
    rollout: RolloutId,
    request: rollout_pb2.ControlRolloutRequest,
    principal: str,
    now_ms: int,
) -> Draft | None:
    """Pauses or aborts the rollout of a revision or job, as a request asks.

    The stop replaces the user's earlier one of the same kind. It has a new ID, so a concurrent resume does not lift it.
    """
    draft = marks.stopped(
        facts,
        rollout,
        rollout.owner,
        cause=f"{principal} {now_ms} {marks.marks_of(facts, rollout).resumes}",
        abort=request.action == rollout_pb2.ROLLOUT_ACTION_ABORT,
        reason=request.reason,
        principal=principal,
        now_ms=now_ms,
    )
    if draft is not None:
        stops = draft[1].stops
        *earlier, added = stops
        for each in earlier:
            if (each.principal, each.abort) == (principal, added.abort):
                stops.remove(each)
    return draft


@dataclass(frozen=True)
class _Action:
    """One request. Each public method drafts an action, and returns a revision ID like `control`."""

    facts: Facts
    write: Writer
    history: PolicyHistory
    latest: Revision
    request: rollout_pb2.ControlRolloutRequest
    principal: str
    now_ms: int

    def approve(self) -> str:
        """Approves the latest revision with the present strategy."""
        self._require_latest()
        if reason := changed_release(self.facts, self.latest):
            raise self._rejected(reason)
        strategy = self.history.last_spec.strategy
        draft = marks.approved(
            self.facts, self.latest.rollout, self.principal, strategy, self.now_ms
        )
        return self._mark(self.latest, draft)

    def override(self, domain: str) -> str:
        """Declares an emergency for the latest revision."""
        self._require_latest()
        if not self.latest.is_staged:
            raise self._rejected(
                "an emergency override covers only a staged rollout; add a strategy to the policy, run "
                f"{self._command('retry')}, and override the new revision"
            )
        if self.latest.is_aborted:
            raise self._rejected(
                f"revision {self.latest.id} was aborted; run {self._command('undo')} or {self._command('retry')}, "
                "and override the new revision"
            )
        self._invalidate_reviews()
        emergency = EmergencyOverride(
            reason=self.request.reason, domain=domain, principal=self.principal
        )
        return self._mark(self.latest, marks.overridden(self.facts, self.latest.rollout, emergency))

    def stop(self, default: Revision | None) -> str:
        """Pauses or aborts a revision. If `default` has finished and an edit awaits approval, that edit is meant."""
        if default is None or (default.is_stable and not self.latest.is_approved):
            default = self.latest
        revision = self._named() or default
        self._require_staged(revision)
        draft = stopped_by_user(
            self.facts, revision.rollout, self.request, self.principal, self.now_ms
        )
        return self._mark(revision, draft)

    def resume(self) -> str:
        """Lifts the pauses of a revision; by default, of the one that is holding nodes back."""
        targets = (each.target for each in domain_views(self.facts, self.history))
        paused = _first(each for each in (*targets, self.latest) if each and each.is_paused)
        revision = self._named() or paused or self.history.current or self.latest
        self._require_staged(revision)
        if revision.is_aborted:
            raise self._rejected(
                f"revision {revision.id} was aborted and cannot be resumed; fix the policy, or run "
                f"{self._command('retry')} or {self._command('undo')}"
            )
        is_stable = revision.stable_ms is not None
        return self._mark(
            revision, marks.resumed(self.facts, revision.rollout, is_stable=is_stable)
        )

    def retry(self) -> str:
        """Repeats the latest revision as a new one."""
        self._require_latest()
        if not changed_release(self.facts, self.latest):
            self._require_staged(self.latest)
        self._invalidate_reviews()
        return draft_revision(
            self.facts,
            self.write,
            self.history,
            self.history.spec,
            author=self.principal,
            now_ms=self.now_ms,
            cause=self._cause(f"retry of {self.latest.id}"),
        )

    def undo(self) -> str:
        """Restores the snapshot of an earlier revision as a new one. The policy keeps its present strategy."""
        earlier = self._named() or undo_target(self.history)
        if earlier is None:
            raise self._rejected(
                "there is no earlier revision to roll back to; edit or delete the policy"
            )
        if not (_differ(earlier, self.latest) or self.request.skip_waves):
            raise self._rejected(f"the policy already has the content of revision {earlier.id}")
        spec = None if earlier.is_deletion else with_snapshot(self.history.last_spec, earlier.spec)
        suffix = ", skipping waves" if self.request.skip_waves else ""
        revision = draft_revision(
            self.facts,
            self.write,
            self.history,
            spec,
            author=self.principal,
            now_ms=self.now_ms,
            cause=self._cause(f"undo to {earlier.id}{suffix}"),
            skip_waves=self.request.skip_waves,
        )
        draft_spec(self.facts, self.write, self.history, spec, self.now_ms)
        return revision

    def _invalidate_reviews(self) -> None:
        """Rewrites the spec to change its etag, so that nobody approves this action without having seen it."""
        views = domain_views(self.facts, self.history)
        if any(each.latest and each.latest.is_under_review for each in views):
            draft_spec(self.facts, self.write, self.history, self.history.spec, self.now_ms)

    def _named(self) -> Revision | None:
        """Returns the revision that the request names, or None if it names none. Raises `NotFound`."""
        wanted, name = self.request.revision, self.history.name
        revision = self.history.find(wanted)
        if wanted and revision is None:
            raise NotFound(
                f"{name} has no revision {wanted[:80]!r}; {self._command('history')} lists its revisions",
                subject=name,
            )
        return revision

    def _require_latest(self) -> None:
        if self._named() not in (None, self.latest):
            raise self._rejected(
                f"revision {self.request.revision} was superseded by {self.latest.id}"
            )

    def _require_staged(self, revision: Revision) -> None:
        is_rollback_target = revision is self.history.target and self.history.is_staged
        if not (revision.is_staged or is_rollback_target):
            raise self._rejected(
                f"revision {revision.id} has no strategy, so it applies to all nodes at once; edit the policy, or run "
                f"{self._command('undo')}"
            )

    def _mark(self, revision: Revision, draft: Draft | None) -> str:
        if draft is not None:
            self.write(*draft[0], draft[1])
        return revision.id

    def _cause(self, action: str) -> str:
        return f"{action}: {self.request.reason}" if self.request.reason else action

    def _command(self, verb: str) -> str:
        return f"`souverixctl rollout {verb} {self.history.owner}/{self.history.policy}`"

    def _rejected(self, problem: str) -> WrongState:
        return WrongState(f"{self.history.name}: {problem}", subject=self.history.name)


def _differ(one: Revision, other: Revision) -> bool:
    return (one.is_deletion, snapshot_of(one.spec)) != (other.is_deletion, snapshot_of(other.spec))


def _first(revisions: Iterable[Revision]) -> Revision | None:
    return next(iter(revisions), None)
