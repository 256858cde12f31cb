"""Classifies the nodes of one domain for one rollout: their waves, their states and their next steps.

A large domain is counted twice a second, so this module reads only the columns of the read model. Nodes with the same
standings and steps form a class, which is evaluated once.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from functools import cache
from typing import Final, NamedTuple

import numpy as np

from controller.features.rollouts.counts import FAILED, IN_PROGRESS, NODE_STATES, Counts
from controller.features.rollouts.rollout import Rollout, record_of, restrictions_of
from controller.features.rollouts.waves import Mask, Rows, Waves, is_permitted, is_reachable
from controller.fleet.assignment import states as step_states
from controller.fleet.assignment.record import Assignment, Step, in_progress, step_of
from controller.fleet.assignment.rules import choose, id_of
from controller.fleet.assignment.states import BROKEN, NO_VERDICT, UNAVAILABLE, UNSUCCESSFUL, State
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    check_levels,
    inherited_constraints,
    without_windows,
)
from controller.fleet.facts import Facts
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.revisions.history import PolicyHistory, revision_of
from controller.readmodel.filter import rollout_filter
from controller.readmodel.snapshot import Snapshot, is_one_of
from souverix.internal.v1.assignment_pb2 import Standing, Standings
from souverix.internal.v1.facts_pb2 import CanaryCandidate
from souverix.v1 import node_pb2

#: The maximum number of steps of each kind, with and without a new slot, that one decision starts.
MAX_STARTS: Final = 128

#: How often a strategy's condition is evaluated while nodes wait, because a filter can depend on the time.
CONDITION_RECHECK_MS: Final = 30_000

#: Special values of `NodeClass.wave`: the wave follows from the node's ID alone, or from the waves' filters too.
_BY_ID, _BY_FILTERS = -1, -2

#: How a step is counted. A step in an unknown state counts as silent.
_STEP_STATES: Final = {int(each): each.name.lower() for each in State} | {
    int(State.DRIFTED): "failed",
    **dict.fromkeys(NO_VERDICT, "unchanged"),
}


class NodeClass(NamedTuple):
    """What a rollout knows about a group of equal nodes."""

    #: One of `NODE_STATES`, or an empty string if the rollout does not concern the node.
    state: str = ""
    #: The wave in which the node started. It stays there, even if the filters no longer match.
    wave: int = _BY_FILTERS
    has_slot: bool = False
    #: Whether the node has yet to get the target, and whether the target would change it.
    is_behind: bool = False
    changes: bool = False
    #: Whether the three rules allow a step now, and to which revision.
    may_step: bool = False
    revision: str = ""
    #: Whether the next step changes the node, and so needs a slot and a connection.
    needs_update: bool = False
    is_rollback: bool = False
    is_broken: bool = False
    #: Whether another policy or job is updating the node.
    is_busy: bool = False


class Start(NamedTuple):
    """A step to start."""

    node: str
    wave: int
    kind: NodeClass

    @property
    def needs_slot(self) -> bool:
        """Whether the step takes a new slot."""
        return self.kind.needs_update and not self.kind.has_slot


class OwnNodes(NamedTuple):
    """A summary of a domain's own nodes."""

    waves: Sequence[Counts]
    used: int = 0
    #: The number of nodes that wait only for a slot.
    demand: int = 0
    has_changes: bool = False
    candidate: CanaryCandidate | None = None
    #: The IDs of the failed nodes, sorted.
    failed: Sequence[str] = ()
    #: See `RolloutRun.expects_nodes`.
    expects_nodes: bool = False
    #: See `RolloutRun.sample_failure`.
    sample_failure: str = ""

    @property
    def failures_checksum(self) -> int:
        """See `RolloutRun.failures_checksum`."""
        return zlib.crc32(" ".join(self.failed).encode())


class Selection(NamedTuple):
    """The nodes that a rollout concerns. Each array has one entry per node."""

    snapshot: Snapshot
    rows: Rows
    waves: Rows
    #: Indexes into `NODE_STATES`.
    states: Rows
    #: Indexes into `classes`.
    class_indexes: Rows
    classes: Sequence[NodeClass]

    def flag(self, name: str) -> Mask:
        """Returns a boolean field of each node's class."""
        return np.array([getattr(each, name) for each in self.classes], np.bool_)[
            self.class_indexes
        ]

    def in_state(self, *states: str) -> Mask:
        """Returns which nodes are in one of some states."""
        return _state_mask(states)[self.states]

    def node(self, index: int) -> str:
        """Returns the ID of a node."""
        return self.snapshot.columns.ids.id_of(int(self.rows[index]))

    def counts(self, wave_count: int) -> list[Counts]:
        """Returns the counts by wave."""
        width = len(NODE_STATES)
        cells = np.bincount(self.waves * width + self.states, minlength=wave_count * width)
        counts = [
            Counts(**dict(zip(NODE_STATES, row, strict=True)))
            for row in cells.reshape(-1, width).tolist()
        ]
        for each in counts:
            each.succeeded_domains = int(each.succeeded > 0)
        return counts

    def summary(self, wave_count: int) -> OwnNodes:
        """Returns what the domain reports about these nodes."""
        if not len(self.rows):
            return OwnNodes([Counts() for _ in range(wave_count)])
        is_candidate = (self.in_state("ready") & self.flag("changes")) | self.in_state(*IN_PROGRESS)
        candidates = (
            CanaryCandidate(node=e.node, wave=e.wave) for e in self._first(is_candidate, 1)
        )
        return OwnNodes(
            self.counts(wave_count),
            used=int(self.flag("has_slot").sum()),
            demand=int((self.startable() & self._needs_slot()).sum()),
            has_changes=bool(self.flag("changes").any()),
            candidate=next(candidates, None),
            failed=sorted(map(self.node, np.flatnonzero(self.in_state(*FAILED)).tolist())),
        )

    def startable(self) -> Mask:
        """Returns which nodes can take a step now, given a slot if they need one."""
        return self.in_state("ready") & self.flag("may_step")

    def starts(self, slots: int, *, is_covered: bool) -> list[Start]:
        """Returns the next steps: first those that need no new slot, and then up to `slots` others.

        Unless the domain's budget `is_covered`, only repairs and rollbacks may reuse the slot of an earlier step.
        """
        if not any(each.may_step for each in self.classes):
            return []
        startable, needs_slot = self.startable(), self._needs_slot()
        if not is_covered:
            startable &= ~self.flag("has_slot") | self.flag("is_broken") | self.flag("is_rollback")
        return [
            *self._first(startable & ~needs_slot, MAX_STARTS),
            *self._first(startable & needs_slot, min(slots, MAX_STARTS)),
        ]

    def starts_without_budget(self, *, may_pin: bool) -> list[Start]:
        """Returns the rollbacks of nodes that hold a slot and, with `may_pin`, the steps that update no node."""
        is_free = self.flag("is_rollback") & self.flag("has_slot")
        if may_pin:
            is_free |= ~self.flag("needs_update")
        return self._first(self.startable() & is_free, MAX_STARTS)

    def _needs_slot(self) -> Mask:
        return self.flag("needs_update") & ~self.flag("has_slot")

    def _first(self, mask: Mask, limit: int) -> list[Start]:
        indexes = np.flatnonzero(mask)
        indexes = indexes[np.argsort(self.waves[indexes], kind="stable")][:limit]
        return [
            Start(self.node(i), int(self.waves[i]), self.classes[self.class_indexes[i]])
            for i in indexes.tolist()
        ]


class RolloutNodes:
    """Classifies nodes for a rollout. Raises `InvalidWrite` for an invalid filter.

    An instance caches its classes, and is valid as long as the rollout and the policy's history stay the same.
    """

    def __init__(self, facts: Facts, rollout: Rollout) -> None:
        self._facts, self.rollout = facts, rollout
        run, strategy = rollout.run, rollout.strategy
        self.wave_count = len(strategy.waves) + 1
        self._waves = Waves(run.name, strategy)
        self._condition = rollout_filter(strategy.condition, run.owner)
        self._job_filter = rollout_filter(
            rollout.job.spec.node_filter if rollout.job else "", run.owner
        )
        self._classes: dict[tuple[int, bool], NodeClass] = {}

    def select(
        self, snapshot: Snapshot, rows: Rows | None = None, *, obeys_windows: bool = True
    ) -> Selection:
        """Returns the rollout's nodes in the run's domain, or among its `rows`. Unavailable nodes are deferred."""
        if rows is None:
            rows = np.flatnonzero(snapshot.columns.in_domains({self.rollout.run.domain}))
        selection = self.classify(snapshot, rows)
        if all(each.state != "ready" for each in selection.classes):
            return selection
        is_ready, is_rollback = selection.in_state("ready"), selection.flag("is_rollback")
        # A node that holds a slot rolls back immediately, despite any freeze or window.
        is_ready &= ~(is_rollback & selection.flag("has_slot"))
        for rolls_back in (False, True):
            if len(group := np.flatnonzero(is_ready & (is_rollback == rolls_back))):
                able = self._can_step(
                    selection, group, is_rollback=rolls_back, obeys_windows=obeys_windows
                )
                selection.states[group[~able]] = NODE_STATES.index("deferred")
        return selection

    def classify(self, snapshot: Snapshot, rows: Rows) -> Selection:
        """Returns the rollout's nodes among `rows`, without checking whether the ready ones are available."""
        if not len(rows):
            return Selection(snapshot, rows, rows, rows, rows, [])
        rollout = self.rollout
        rows = rows[~snapshot.in_stages((LifecycleStage.RETIRED,), rows)]
        lead = record_of(self._facts, rollout.run, rollout.run.owner)
        if not rollout.is_counted_in(lead):
            lead.Clear()
        canaries = [
            row for node in lead.canaries if (row := snapshot.columns.ids.row_of(node)) is not None
        ]
        is_canary = is_one_of(rows, canaries)
        waves = np.where(is_canary, 0, self._waves.of(snapshot, rows))
        is_open = (waves < max(1, lead.released_waves)) | rollout.skips_waves | rollout.is_stable
        classes, indexes = self._classes_of(
            snapshot, rows, is_open, changes_nothing=lead.changes_nothing
        )

        started_in = np.array([each.wave for each in classes], np.int64)[indexes]
        if (by_id := (started_in == _BY_ID) & ~is_canary).any():
            waves[by_id] = self._waves.of(snapshot, rows, uses_filters=False)[by_id]
        waves = np.where(started_in < 0, waves, np.minimum(started_in, self.wave_count - 1))
        states = np.array(
            [NODE_STATES.index(e.state) if e.state else -1 for e in classes], np.int64
        )[indexes]
        kept = states >= 0
        return Selection(snapshot, rows[kept], waves[kept], states[kept], indexes[kept], classes)

    def deadline_ms(self, selection: Selection) -> int | None:
        """Returns when a window, a freeze or the condition can next change which nodes are ready, or None."""
        snapshot, rows = selection.snapshot, selection.rows[selection.flag("is_behind")]
        if not len(rows):
            return None
        deadlines_ms = [check_levels(self._levels_of(snapshot, rows), snapshot.now_ms).until_ms]
        if self.rollout.strategy.condition and is_reachable(snapshot, rows).any():
            deadlines_ms.append(snapshot.now_ms + CONDITION_RECHECK_MS)
        return min(filter(None, deadlines_ms), default=None)

    def expects_nodes(self, selection: Selection) -> bool:
        """Returns whether a deferred node will become ready without a user's help."""
        if selection.flag("is_busy").any():
            return True
        snapshot, rows = selection.snapshot, selection.rows[selection.in_state("deferred")]
        if not len(rows := rows[is_reachable(snapshot, rows)]):
            return False
        verdict = check_levels(self._levels_of(snapshot, rows), snapshot.now_ms)
        return bool(verdict.reasons and verdict.until_ms)

    def _levels_of(self, snapshot: Snapshot, rows: Rows) -> list[ConstraintLevel]:
        values = snapshot.columns.values["constraints"].values
        return inherited_constraints(self._facts, self.rollout.run.domain) + [
            ConstraintLevel("", node_pb2.Constraints.FromString(values[code]))
            for code in np.unique(snapshot.column("constraints", rows)).tolist()
        ]

    def _can_step(
        self, selection: Selection, group: Rows, *, is_rollback: bool, obeys_windows: bool
    ) -> Mask:
        snapshot, rows = selection.snapshot, selection.rows[group]
        levels, is_emergency = restrictions_of(self._facts, self.rollout, is_rollback=is_rollback)
        can_update = is_reachable(snapshot, rows)
        can_update &= is_permitted(
            snapshot, rows, levels, is_emergency=is_emergency, obeys_windows=obeys_windows
        )
        if not is_rollback:
            can_update &= self._condition(snapshot, rows) | selection.flag("is_broken")[group]
        can_pin = not check_levels(without_windows(levels), snapshot.now_ms).reasons
        return np.where(selection.flag("needs_update")[group], can_update, can_pin)

    def _classes_of(
        self, snapshot: Snapshot, rows: Rows, is_open: Mask, *, changes_nothing: bool
    ) -> tuple[list[NodeClass], Rows]:
        """Returns the distinct classes, and the index of each node's class."""
        rollout, values = self.rollout, snapshot.columns.values
        if job := rollout.job:
            inputs = self._job_filter(snapshot, rows) & (
                snapshot.column("create_ms", rows) <= job.create_ms
            )
        else:
            inputs = snapshot.column("standings", rows)
        steps = snapshot.column("steps", rows)
        packed = inputs.astype(np.int64) << 32 | steps.astype(np.int64) << 1 | is_open
        keys, firsts, indexes = np.unique(packed, return_index=True, return_inverse=True)

        def evaluate(first: int) -> NodeClass:
            outline = Assignment.FromString(values["steps"].values[steps[first]])
            if rollout.history is None:
                return _job_class(
                    rollout, outline, is_selected=bool(inputs[first]), is_open=bool(is_open[first])
                )
            standing = standing_in(values["standings"].values[inputs[first]], rollout.run.name)
            # The standing is based on the last report, which an update in progress is about to invalidate.
            may_change = standing is None or standing.changes or in_progress(outline) is not None
            is_harmless = changes_nothing and not may_change
            return _policy_class(
                self._facts,
                rollout.history,
                standing,
                outline,
                is_open=bool(is_open[first]) or is_harmless,
            )

        self._classes = {
            (key, changes_nothing): self._classes.get((key, changes_nothing)) or evaluate(first)
            for key, first in zip(keys.tolist(), firsts.tolist(), strict=True)
        }
        return list(self._classes.values()), indexes


@cache
def _state_mask(states: tuple[str, ...]) -> Mask:
    return np.array([each in states for each in NODE_STATES])


def standing_in(standings: bytes, policy: str) -> Standing | None:
    """Returns a policy's entry in a value of the column "standings", or None if it does not concern the node."""
    return Standings.FromString(standings).policies.get(policy)


def _policy_class(
    facts: Facts,
    history: PolicyHistory,
    standing: Standing | None,
    outline: Assignment,
    *,
    is_open: bool,
) -> NodeClass:
    step, target = step_of(outline, history.name) or Step(), id_of(history.target)
    has_slot = step.state in UNAVAILABLE
    if standing is not None and standing.target != target:
        # The row is stale, or the node's domain has not approved this target.
        return NodeClass("deferred", has_slot=has_slot, is_behind=True, changes=True)
    if standing is None or standing.holds_target:
        return _holding_class(standing, step, target)
    is_broken = step.state in BROKEN
    pinned = revision_of(facts, history, standing.pinned) if standing.pinned else None
    is_aborted = pinned is not None and pinned.is_aborted
    revision = choose(
        history,
        standing.pinned,
        is_pin_aborted=is_aborted,
        is_wave_open=is_open,
        needs_repair=is_broken,
    )
    is_rollback = is_aborted and revision == id_of(history.stable)
    is_busy = in_progress(outline) not in (None, step)
    is_held = is_busy or (standing.blocker and (revision == target or not is_rollback))
    return NodeClass(
        "deferred" if is_held else "ready",
        has_slot=has_slot,
        is_behind=True,
        changes=standing.changes,
        may_step=revision != standing.pinned,
        revision=revision,
        needs_update=has_slot or (standing.stable_changes if is_rollback else standing.changes),
        is_rollback=is_rollback,
        is_broken=is_broken,
        is_busy=is_busy,
    )


def _holding_class(standing: Standing | None, step: Step, target: str) -> NodeClass:
    """Classifies a node that needs no further step. Only a step to the target counts as a success or a failure."""
    has_slot = step.state in UNAVAILABLE
    if step.state and step.revision == target and step.state not in NO_VERDICT:
        return _started_class(step)
    if step.state in step_states.IN_PROGRESS:
        return _started_class(step)
    if has_slot or (standing is not None and standing.has_failed):
        return NodeClass("deferred", has_slot=has_slot)
    if standing is None:
        return NodeClass()
    if standing.guarded:
        return NodeClass("blocked")
    return NodeClass("overridden" if standing.overridden_by else "unchanged")


def _job_class(
    rollout: Rollout, outline: Assignment, *, is_selected: bool, is_open: bool
) -> NodeClass:
    step = step_of(outline, rollout.run.name) or Step()
    # A deleted job with the same name has another deadline.
    has_started = (
        rollout.job is not None and step.expire_time.ToMilliseconds() == rollout.job.expire_ms
    )
    if has_started and not (step.revision != rollout.target and step.state in UNSUCCESSFUL):
        return _started_class(step)
    if not (is_selected or has_started):
        return NodeClass()
    has_slot = step.state in UNAVAILABLE
    return NodeClass(
        "deferred" if in_progress(outline) else "ready",
        has_slot=has_slot,
        is_behind=True,
        changes=True,
        may_step=(is_open or has_slot) and not (rollout.is_paused or rollout.is_aborted),
        revision=rollout.target,
        needs_update=True,
        is_broken=step.state in BROKEN,
        is_busy=in_progress(outline) is not None,
    )


def _started_class(step: Step) -> NodeClass:
    wave = _BY_ID if step.is_wave_by_id else step.wave
    return NodeClass(_STEP_STATES[step.state], wave, step.state in UNAVAILABLE)
