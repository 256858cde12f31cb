"""Determines the wave, state and next step of each node in one domain, for one rollout.

A large domain is re-evaluated twice a second, so this module reads only the read model's columns. Nodes with the same
policy status and steps form a class, which is evaluated once. The steps are only candidates, which the gate
(`controller/fleet/gate/`) checks in their commit.
"""

import zlib
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Final, NamedTuple

import numpy as np

from controller.features.rollouts.counts import FAILED, IN_PROGRESS, NODE_STATES, Counts
from controller.features.rollouts.groups import GroupLimits
from controller.features.rollouts.rollout import Rollout, get_step_restrictions, read_rollout_record
from controller.features.rollouts.verdict import count_open_waves
from controller.features.rollouts.waves import Mask, Rows, Waves, is_permitted, is_reachable
from controller.fleet.assignment import states as step_states
from controller.fleet.assignment.record import Assignment, Step, find_step, find_step_in_progress, is_job_step_retried
from controller.fleet.assignment.redundancy_groups import find_group_rule, find_touched_components
from controller.fleet.assignment.rules import choose_revision, choose_rollback, id_or_empty
from controller.fleet.assignment.soaks import (
    can_be_overtaken,
    is_soaking,
    list_other_steps,
    may_interrupt,
    may_overtake,
)
from controller.fleet.assignment.states import BROKEN_PHASES, NO_VERDICT, UNAVAILABLE, StepPhase
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    check_levels,
    get_inherited_constraints,
    without_windows,
)
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.revisions.history import PolicyHistory, read_revision
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.exceptions import get_restrictions
from controller.fleet.state_view import StateView, get_authority_table
from controller.readmodel.filter import build_rollout_filter
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot, is_one_of
from federation.events.features import is_understood
from federation.limits.strategies import MAX_WAVES
from souverix.internal.v1.assignment_pb2 import NodePolicyStatus, NodePolicyStatuses
from souverix.internal.v1.records_pb2 import CanaryCandidate, WaveWait
from souverix.v1 import node_pb2

#: The maximum number of steps that one decision starts. It applies separately to steps with and without a new slot.
MAX_STARTS: Final = 128

#: How often a strategy's condition is evaluated while nodes wait, because a filter can depend on the time.
CONDITION_RECHECK_MS: Final = 30_000

#: Sentinels for `NodeClass.wave`: compute the wave from the node ID alone, or from the ID and the wave filters.
_BY_ID, _BY_FILTERS = -1, -2

#: The `NODE_STATES` entry that each step state is counted under.
_STEP_STATES: Final = {int(state): state.name.lower() for state in StepPhase} | {
    int(StepPhase.DRIFTED): "failed",
    **dict.fromkeys(NO_VERDICT, "unchanged"),
}


class NodeClass(NamedTuple):
    """The rollout status shared by a group of equivalent nodes."""

    #: One of `NODE_STATES`, or an empty string if the node is not part of the rollout.
    state: str = ""
    #: The wave in which the node started. It stays there, even if the filters no longer match.
    wave: int = _BY_FILTERS
    has_slot: bool = False
    #: Whether the target revision is not yet assigned to the node, and whether assigning it would change the node.
    is_behind: bool = False
    changes: bool = False
    #: Whether `choose_revision` allows a step now, and the revision that it chose.
    may_step: bool = False
    revision: str = ""
    #: Whether the next step changes the node, and so needs a slot and a connection.
    needs_update: bool = False
    is_rollback: bool = False
    is_broken: bool = False
    #: Whether another policy or job is updating the node.
    is_busy: bool = False
    #: Whether the node gets only part of the change, and so cannot test it.
    is_partial: bool = False
    #: The components that the next step touches, or None if it can affect the whole node.
    touched: tuple[str, ...] | None = ()
    #: Whether the node soaks the policy's pinned revision, and the next step would change the node.
    meets_soak: bool = False
    #: The ID of the policy's pinned revision, if any.
    pinned_revision: str = ""


class StepStart(NamedTuple):
    """A step to start."""

    node: str
    wave: int
    node_class: NodeClass

    @property
    def needs_slot(self) -> bool:
        """Whether the step needs a new budget slot."""
        return self.node_class.needs_update and not self.node_class.has_slot


class LocalNodeSummary(NamedTuple):
    """A summary of a domain's own nodes."""

    waves: Sequence[Counts]
    used: int = 0
    #: The number of nodes that wait only for a slot.
    demand: int = 0
    has_changes: bool = False
    candidate: CanaryCandidate | None = None
    #: The IDs of the failed nodes, sorted.
    failed: Sequence[str] = ()
    #: See `DomainRolloutRecord.waits`.
    waits: Sequence[WaveWait] = ()
    #: See `DomainRolloutRecord.blocking_wait`.
    blocking_wait: WaveWait | None = None
    #: See `DomainRolloutRecord.sample_failure`.
    sample_failure: str = ""

    @property
    def failures_checksum(self) -> int:
        """A checksum of the failed node IDs, used to detect changes to the set of failed nodes."""
        return zlib.crc32(" ".join(self.failed).encode())


class RolloutSelection(NamedTuple):
    """The nodes that are part of a rollout. Each array has one entry per node."""

    snapshot: Snapshot
    rows: Rows
    waves: Rows
    #: Indexes into `NODE_STATES`.
    states: Rows
    #: Indexes into `classes`.
    class_indexes: Rows
    classes: Sequence[NodeClass]
    #: The indexes of the waiting nodes. See `WaveWait`.
    waiting_indexes: Rows = np.empty(0, np.int64)
    #: The result of `count_open_waves` for these nodes.
    open_wave_count: int = MAX_WAVES + 1
    #: None if the domain has no redundancy groups, or they were not evaluated.
    group_limits: GroupLimits | None = None
    #: The result of `GroupLimits.find_room` for each node's next step. Empty without `group_limits`.
    group_room: Rows = np.empty(0, np.int64)
    #: The indexes of the nodes that an incomplete backlog keeps from starting.
    held_indexes: Rows = np.empty(0, np.int64)

    def flag_mask(self, name: str) -> Mask:
        """Returns the value of the boolean `NodeClass` field `name` for every node."""
        return np.array([getattr(node_class, name) for node_class in self.classes], np.bool_)[self.class_indexes]

    def in_state(self, *states: str) -> Mask:
        """Returns a mask of the nodes that are in any of the given states."""
        return _state_mask(states)[self.states]

    def get_class(self, index: int) -> NodeClass:
        """Returns the class of a node."""
        node_class: NodeClass = self.classes[self.class_indexes[index]]
        return node_class

    def node_id(self, index: int) -> str:
        """Returns the ID of a node."""
        return self.snapshot.columns.ids.get_id(int(self.rows[index]))

    def counts(self, wave_count: int) -> list[Counts]:
        """Returns the counts by wave."""
        state_count = len(NODE_STATES)
        cells = np.bincount(self.waves * state_count + self.states, minlength=wave_count * state_count)
        return [Counts(**dict(zip(NODE_STATES, row, strict=True))) for row in cells.reshape(-1, state_count).tolist()]

    def summary(self, wave_count: int) -> LocalNodeSummary:
        """Summarizes these nodes for the domain's rollout record."""
        if not len(self.rows):
            return LocalNodeSummary([Counts() for _ in range(wave_count)])
        is_candidate = (self.in_state("ready") & self.flag_mask("changes")) | self.in_state(*IN_PROGRESS)
        if (is_whole := is_candidate & ~self.flag_mask("is_partial")).any():
            is_candidate = is_whole
        candidates = (
            CanaryCandidate(node=start.node, wave=start.wave, is_partial=start.node_class.is_partial)
            for start in self._get_earliest_starts(is_candidate, 1)
        )
        return LocalNodeSummary(
            self.counts(wave_count),
            used=int(self.flag_mask("has_slot").sum()),
            demand=int((self.startable() & self._needs_slot()).sum()),
            has_changes=bool(self.flag_mask("changes").any()),
            candidate=next(candidates, None),
            failed=sorted(map(self.node_id, np.flatnonzero(self.in_state(*FAILED)).tolist())),
        )

    def startable(self) -> Mask:
        """Returns a mask of the nodes that can start a step now, assuming that enough slots are free."""
        mask = self.in_state("ready") & self.flag_mask("may_step") & ~self.awaits_earlier_wave()
        mask[self.held_indexes] = False
        if self.group_limits is not None:
            indexes = self._sort_by_priority(mask & self.flag_mask("needs_update"))
            mask[indexes[self.group_limits.is_surplus(self.rows[indexes], self.group_room[indexes])]] = False
        return mask

    def awaits_group(self) -> Mask:
        """Returns a mask of the nodes whose update must wait for another member of their redundancy group."""
        if self.group_limits is None:
            return np.zeros(len(self.rows), np.bool_)
        return self.flag_mask("needs_update") & (self.group_room <= 0)

    def awaits_earlier_wave(self) -> Mask:
        """Returns a mask of the nodes whose update must wait for an earlier wave of their own domain."""
        is_later: Mask = self.waves >= self.open_wave_count
        if not is_later.any():
            return is_later
        is_exempt = self.flag_mask("is_broken") | self.flag_mask("is_rollback")
        return is_later & self.flag_mask("needs_update") & ~is_exempt

    def steps_to_start(self, slots: int, *, is_covered: bool) -> list[StepStart]:
        """Returns the node updates to start. At most `slots` of them need a new disruption budget slot.

        If `is_covered` is false, the domain is over budget, and only repairs and rollbacks may reuse a slot that the
        node already holds.
        """
        if not any(node_class.may_step for node_class in self.classes):
            return []
        is_startable, needs_slot = self.startable(), self._needs_slot()
        if not is_covered:
            is_startable &= ~self.flag_mask("has_slot") | self.flag_mask("is_broken") | self.flag_mask("is_rollback")
        return [
            *self._get_earliest_starts(is_startable & ~needs_slot, MAX_STARTS),
            *self._get_earliest_starts(is_startable & needs_slot, min(slots, MAX_STARTS)),
        ]

    def starts_without_budget(self, *, may_pin: bool) -> list[StepStart]:
        """Returns the steps that can start without a new disruption budget slot.

        These are rollbacks of nodes that already hold a slot. If `may_pin` is true, steps that assign a revision
        without changing the node are also included.
        """
        is_free = self.flag_mask("is_rollback") & self.flag_mask("has_slot")
        if may_pin:
            is_free |= ~self.flag_mask("needs_update")
        return self._get_earliest_starts(self.startable() & is_free, MAX_STARTS)

    def _needs_slot(self) -> Mask:
        return self.flag_mask("needs_update") & ~self.flag_mask("has_slot")

    def _sort_by_priority(self, mask: Mask) -> Rows:
        """Returns the indexes in `mask`: unavailable group members first, and otherwise earliest wave first."""
        indexes = np.flatnonzero(mask)
        priorities = self.waves[indexes]
        if self.group_limits is not None:
            is_unavailable = self.group_limits.is_unavailable(self.rows[indexes])
            priorities = priorities - is_unavailable * (MAX_WAVES + 1)
        return indexes[np.argsort(priorities, kind="stable")]

    def _get_earliest_starts(self, mask: Mask, limit: int) -> list[StepStart]:
        """Returns the steps for up to `limit` nodes in `mask`, in the order of `_sort_by_priority`."""
        indexes = self._sort_by_priority(mask)[:limit]
        return [
            StepStart(self.node_id(i), int(self.waves[i]), self.classes[self.class_indexes[i]])
            for i in indexes.tolist()
        ]


class RolloutNodes:
    """Classifies nodes for a rollout. Raises `InvalidWrite` for an invalid filter.

    An instance caches its classes, and is valid as long as the rollout and the policy's history stay the same.
    """

    def __init__(self, state_view: StateView, rollout: Rollout) -> None:
        self._state_view, self.rollout = state_view, rollout
        domain_rollout, strategy = rollout.domain_rollout, rollout.strategy
        self.wave_count = len(strategy.waves) + 1
        self._waves = Waves(domain_rollout.name, strategy)
        self._condition = build_rollout_filter(strategy.condition, domain_rollout.owner)
        self._job_filter = build_rollout_filter(
            rollout.job.spec.node_filter if rollout.job else "", domain_rollout.owner
        )
        self._classes: dict[tuple[int, bool], NodeClass] = {}
        #: The interners of the codes in the keys of `_classes`.
        self._interners: tuple[object, ...] = ()

    def select(
        self,
        snapshot: Snapshot,
        rows: Rows | None = None,
        *,
        obeys_windows: bool = True,
        groups: GroupIndex | None = None,
        find_denied: Callable[[RolloutSelection], Mask] | None = None,
    ) -> RolloutSelection:
        """Classifies the nodes in `rows` (by default, the whole domain), and marks unavailable nodes
        as deferred. Redundancy groups are ignored unless `groups` is given.

        `find_denied` returns a mask of the ready nodes that the gate stops for a reason that the columns do not show.
        """
        if rows is None:
            rows = np.flatnonzero(snapshot.columns.in_domains({self.rollout.domain_rollout.domain}))
        domain_rollout, group_limits = self.rollout.domain_rollout, None
        if get_authority_table(self._state_view).find_awaiting_domain(domain_rollout.domain):
            rows = rows[:0]  # These nodes cannot enroll yet. They count as new nodes once their controller has joined.
        if groups is not None and (rule := find_group_rule(self._state_view, domain_rollout.domain)):
            group_limits = GroupLimits(self._state_view, groups, snapshot, domain_rollout, rule)
        selection = self.classify(snapshot, rows, group_limits)
        if not any(node_class.is_behind for node_class in selection.classes):
            return selection
        # A subtree that has stopped the rollout for itself must not hold up the waves of the other domains.
        steps_aside = any(stop.domain != self.rollout.site for stop in self.rollout.local_stops)
        if steps_aside:
            is_stopped = selection.in_state("ready") & ~selection.flag_mask("may_step")
            selection.states[is_stopped] = NODE_STATES.index("deferred")
        selection.states[self._awaits_soak(selection)] = NODE_STATES.index("deferred")
        is_ready, is_rollback = selection.in_state("ready"), selection.flag_mask("is_rollback")
        # A node that holds a slot rolls back immediately, despite any freeze or window.
        is_ready &= ~(is_rollback & selection.flag_mask("has_slot"))
        for rolls_back in (False, True):
            if len(group := np.flatnonzero(is_ready & (is_rollback == rolls_back))):
                can_step = self._can_step(selection, group, is_rollback=rolls_back, obeys_windows=obeys_windows)
                selection.states[group[~can_step]] = NODE_STATES.index("deferred")
        if group_limits is not None:
            is_held = selection.in_state("ready") & selection.awaits_group()
            selection.states[is_held] = NODE_STATES.index("deferred")
        is_denied = find_denied(selection) if find_denied else np.zeros(len(selection.rows), np.bool_)
        selection.states[is_denied] = NODE_STATES.index("deferred")
        if not steps_aside:
            waiting_indexes = self._find_waiting(selection, is_denied, obeys_windows=obeys_windows)
            selection = selection._replace(waiting_indexes=waiting_indexes)
        if self.wave_count == 1 or self.rollout.skips_waves:
            return selection
        waiting_counts = np.bincount(selection.waves[selection.waiting_indexes], minlength=self.wave_count)
        open_wave_count = count_open_waves(
            self.rollout.strategy, selection.counts(self.wave_count), waiting_counts.tolist()
        )
        return selection._replace(open_wave_count=open_wave_count)

    def classify(self, snapshot: Snapshot, rows: Rows, group_limits: GroupLimits | None = None) -> RolloutSelection:
        """Classifies the nodes in `rows`, without checking whether they are available for an update."""
        if not len(rows):
            return RolloutSelection(snapshot, rows, rows, rows, rows, [])
        rollout = self.rollout
        rows = rows[~snapshot.in_stages((LifecycleStage.RETIRED,), rows)]
        lead_record = read_rollout_record(self._state_view, rollout.domain_rollout, rollout.lead_domain)
        if not rollout.matches_record(lead_record):
            lead_record.Clear()
        canaries = [row for node in lead_record.canaries if (row := snapshot.columns.ids.find_row(node)) is not None]
        is_canary = is_one_of(rows, canaries)
        waves = self._waves.assign(snapshot, rows)
        if rollout.history and self.wave_count > 1 and not rollout.is_stable:
            waves[self._is_partial(snapshot, rows)] = self.wave_count - 1
        waves[is_canary] = 0
        if group_limits is not None and self.wave_count > 1:
            waves = group_limits.advance_failed_members(rows, waves)
        open_count = max(rollout.initial_wave_count, lead_record.released_waves)
        is_wave_open = (waves < open_count) | is_canary | rollout.skips_waves | rollout.is_stable
        classes, indexes = self._group_into_classes(
            snapshot, rows, is_wave_open, changes_nothing=lead_record.changes_nothing
        )

        start_waves = np.array([node_class.wave for node_class in classes], np.int64)[indexes]
        if (is_wave_by_id := (start_waves == _BY_ID) & ~is_canary).any():
            waves[is_wave_by_id] = self._waves.assign(snapshot, rows, uses_filters=False)[is_wave_by_id]
        waves = np.where(start_waves < 0, waves, np.minimum(start_waves, self.wave_count - 1))
        states = np.array(
            [NODE_STATES.index(node_class.state) if node_class.state else -1 for node_class in classes], np.int64
        )[indexes]
        is_included = states >= 0
        selection = RolloutSelection(
            snapshot, rows[is_included], waves[is_included], states[is_included], indexes[is_included], classes
        )
        if group_limits is None:
            return selection
        changes = list(dict.fromkeys(node_class.touched for node_class in classes))
        change_indexes = np.array([changes.index(node_class.touched) for node_class in classes], np.int64)
        room = group_limits.find_room(selection.rows, changes, change_indexes[selection.class_indexes])
        return selection._replace(group_limits=group_limits, group_room=room)

    def deadline_ms(self, selection: RolloutSelection) -> int | None:
        """Returns the next time that a window, freeze, exception or condition can change node readiness, or None."""
        snapshot, rows = selection.snapshot, selection.rows[selection.flag_mask("is_behind")]
        if not len(rows):
            return None
        domain_rollout = self.rollout.domain_rollout
        deadlines_ms = [
            check_levels(self._constraint_levels(snapshot, rows), snapshot.now_ms).until_ms,
            get_restrictions(
                self._state_view, domain_rollout.domain, domain_rollout.name, snapshot.now_ms
            ).exception_end_ms,
        ]
        if self.rollout.strategy.condition and is_reachable(snapshot, rows).any():
            deadlines_ms.append(snapshot.now_ms + CONDITION_RECHECK_MS)
        return min(filter(None, deadlines_ms), default=None)

    def _awaits_soak(self, selection: RolloutSelection) -> Mask:
        """Returns a mask of the nodes whose next step must wait for the soak of any policy or job."""
        state_view, history, now_ms = self._state_view, self.rollout.history, selection.snapshot.now_ms

        def awaits_soak(node_class: NodeClass) -> bool:
            if not (node_class.is_busy or node_class.meets_soak):
                return False
            if history is None:
                domain_rollout = self.rollout.domain_rollout
                return not get_restrictions(
                    state_view, domain_rollout.domain, domain_rollout.name, now_ms
                ).has_exception
            next_id = node_class.revision if node_class.may_step else id_or_empty(history.target)
            is_urgent = may_overtake if node_class.is_busy else may_interrupt
            return not is_urgent(state_view, history, node_class.pinned_revision, next_id, now_ms)

        return np.array([*map(awaits_soak, selection.classes)], np.bool_)[selection.class_indexes]

    def _is_partial(self, snapshot: Snapshot, rows: Rows) -> Mask:
        """Returns a mask of the nodes that would get only part of the change."""
        values, codes = snapshot.columns.values["policy_statuses"].values, snapshot.column("policy_statuses", rows)
        is_partial = np.zeros(len(values), np.bool_)
        for code in np.flatnonzero(np.bincount(codes)).tolist():
            is_partial[code] = self.rollout.domain_rollout.name in _list_partial_policies(values[code])
        mask: Mask = is_partial[codes]
        return mask

    def _find_waiting(self, selection: RolloutSelection, is_denied: Mask, *, obeys_windows: bool) -> Rows:
        """Returns the indexes of the connected nodes that wait, such as for a window, a group or another update.

        A node that lacks battery charge or does not match the strategy's condition is not waiting, because it may never
        become ready.
        """
        indexes = np.flatnonzero(selection.in_state("deferred"))
        if len(indexes):
            is_update = selection.flag_mask("changes")
            # A node that is due for a rollback still needs a newer target, which it gets as soon as its wave opens.
            if self.rollout.is_stable:
                is_update &= ~selection.flag_mask("is_rollback")
            indexes = indexes[is_update[indexes]]
            indexes = indexes[is_reachable(selection.snapshot, selection.rows[indexes])]
        if not len(indexes):
            return indexes
        restrictions = get_step_restrictions(self._state_view, self.rollout, selection.snapshot.now_ms)
        is_allowed_now = is_permitted(
            selection.snapshot,
            selection.rows[indexes],
            restrictions.levels,
            has_exception=restrictions.has_exception,
            obeys_windows=obeys_windows,
            checks_conditions=False,
        )
        is_held = selection.flag_mask("is_busy") | selection.awaits_group() | self._awaits_soak(selection) | is_denied
        return indexes[is_held[indexes] | ~is_allowed_now]

    def _constraint_levels(self, snapshot: Snapshot, rows: Rows) -> list[ConstraintLevel]:
        """Returns the domain's inherited change constraints, followed by the distinct constraints of the given
        nodes.
        """
        values = snapshot.columns.values["constraints"].values
        return get_inherited_constraints(self._state_view, self.rollout.domain_rollout.domain) + [
            ConstraintLevel("", node_pb2.Constraints.FromString(values[code]))
            for code in np.unique(snapshot.column("constraints", rows)).tolist()
        ]

    def _can_step(self, selection: RolloutSelection, group: Rows, *, is_rollback: bool, obeys_windows: bool) -> Mask:
        """Returns a mask of the nodes in `group` whose connectivity and change constraints allow their next
        rollout step.
        """
        snapshot, rows = selection.snapshot, selection.rows[group]
        restrictions = get_step_restrictions(self._state_view, self.rollout, snapshot.now_ms, is_rollback=is_rollback)
        levels = restrictions.levels
        can_update = is_reachable(snapshot, rows)
        can_update &= is_permitted(
            snapshot, rows, levels, has_exception=restrictions.has_exception, obeys_windows=obeys_windows
        )
        if not is_rollback:
            can_update &= self._condition(snapshot, rows) | selection.flag_mask("is_broken")[group]
            if not restrictions.has_exception:
                can_update &= _has_supported_constraints(snapshot, rows)
        can_assign_revision = not check_levels(without_windows(levels), snapshot.now_ms).reasons
        return np.where(selection.flag_mask("needs_update")[group], can_update, can_assign_revision)

    def _group_into_classes(
        self, snapshot: Snapshot, rows: Rows, is_open: Mask, *, changes_nothing: bool
    ) -> tuple[list[NodeClass], Rows]:
        """Groups nodes that have the same rollout status. Returns the distinct groups and each node's group index."""
        rollout, values = self.rollout, snapshot.columns.values
        if (interners := (values["policy_statuses"], values["steps"])) != self._interners:
            self._interners, self._classes = interners, {}
        if job := rollout.job:
            inputs = self._job_filter(snapshot, rows) & (snapshot.column("create_ms", rows) <= job.create_ms)
        else:
            inputs = snapshot.column("policy_statuses", rows)
        steps = snapshot.column("steps", rows)
        group_keys = inputs.astype(np.int64) << 32 | steps.astype(np.int64) << 1 | is_open
        keys, first_indexes, indexes = np.unique(group_keys, return_index=True, return_inverse=True)

        def evaluate(node_index: int) -> NodeClass:
            assignment = Assignment.FromString(values["steps"].values[steps[node_index]])
            if rollout.history is None:
                return _classify_for_job(
                    rollout, assignment, is_selected=bool(inputs[node_index]), is_open=bool(is_open[node_index])
                )
            policy_status = parse_policy_status(
                values["policy_statuses"].values[inputs[node_index]], rollout.domain_rollout.name
            )
            # The policy status is based on the last report, which an update in progress is about to invalidate.
            may_change = policy_status is None or policy_status.changes or find_step_in_progress(assignment) is not None
            is_no_op = changes_nothing and not may_change
            return _classify_for_policy(
                self._state_view,
                rollout.history,
                policy_status,
                assignment,
                is_open=bool(is_open[node_index]) or is_no_op,
            )

        self._classes = {
            (key, changes_nothing): self._classes.get((key, changes_nothing)) or evaluate(node_index)
            for key, node_index in zip(keys.tolist(), first_indexes.tolist(), strict=True)
        }
        return list(self._classes.values()), indexes


@cache
def _state_mask(states: tuple[str, ...]) -> Mask:
    return np.array([state in states for state in NODE_STATES])


def parse_policy_status(serialized_statuses: bytes, policy: str) -> NodePolicyStatus | None:
    """Extracts one policy's status from a node's serialized policy statuses. Returns None if the policy does
    not apply.
    """
    return NodePolicyStatuses.FromString(serialized_statuses).policies.get(policy)


@lru_cache(1024)
def _list_partial_policies(serialized_statuses: bytes) -> frozenset[str]:
    policies = NodePolicyStatuses.FromString(serialized_statuses).policies
    return frozenset(name for name, policy_status in policies.items() if policy_status.partial_reason)


def _classify_for_policy(
    state_view: StateView,
    history: PolicyHistory,
    policy_status: NodePolicyStatus | None,
    assignment: Assignment,
    *,
    is_open: bool,
) -> NodeClass:
    """Determines a node's state and next step in a policy rollout. `is_open` is whether the node's wave has started."""
    step, target = find_step(assignment, history.name) or Step(), id_or_empty(history.target)
    has_slot = step.state in UNAVAILABLE
    if policy_status is not None and policy_status.target != target:
        # The row is stale.
        return NodeClass("deferred", has_slot=has_slot, is_behind=True, changes=True)
    if policy_status is None or policy_status.holds_target:
        return _classify_at_target(policy_status, step, history.target)
    is_broken, other_steps = step.state in BROKEN_PHASES, list_other_steps(assignment, history.name)
    if policy_status.is_leaving:
        return NodeClass(
            "ready" if can_be_overtaken(other_steps) else "deferred",
            has_slot=has_slot,
            is_behind=True,
            may_step=True,
            revision=policy_status.pinned,
            needs_update=True,
            is_rollback=True,
            is_busy=bool(other_steps),
            touched=tuple(policy_status.components),
            pinned_revision=policy_status.pinned,
        )
    assigned_revision = read_revision(state_view, history, policy_status.pinned) if policy_status.pinned else None
    is_aborted = assigned_revision is not None and assigned_revision.is_aborted
    revision = choose_revision(
        history, policy_status.pinned, is_pin_aborted=is_aborted, is_wave_open=is_open, needs_repair=is_broken
    )
    is_rollback = is_aborted and revision == id_or_empty(history.stable)
    if assigned_revision and is_rollback:
        revision = choose_rollback(history, assigned_revision, step.previous_revision)
    # Only a failed step that is due for a retry leaves a node behind the revision that it has pinned.
    may_retry = policy_status.pinned == target and not (history.target and history.target.is_paused)
    is_blocked = not can_be_overtaken(other_steps) or (
        policy_status.blocker and (revision == target or not is_rollback)
    )
    is_blocked = is_blocked or (is_rollback and policy_status.is_rollback_held)
    components = policy_status.rollback_components if is_rollback else policy_status.components
    return NodeClass(
        "deferred" if is_blocked else "ready",
        has_slot=has_slot,
        is_behind=True,
        changes=policy_status.changes,
        may_step=revision != policy_status.pinned or may_retry,
        revision=revision,
        needs_update=has_slot or (bool(components) if is_rollback else policy_status.changes),
        is_rollback=is_rollback,
        is_broken=is_broken,
        is_busy=bool(other_steps),
        is_partial=bool(policy_status.partial_reason),
        # The next step also covers the components of the step in progress, which the outline omits.
        touched=None if find_step_in_progress(assignment) else tuple(components),
        meets_soak=is_soaking(step) and policy_status.changes,
        pinned_revision=policy_status.pinned,
    )


def _classify_at_target(policy_status: NodePolicyStatus | None, step: Step, target: Revision | None) -> NodeClass:
    """Classifies a node that needs no further update. Only an update to the target revision counts as a success or a
    failure.
    """
    has_slot = step.state in UNAVAILABLE
    is_held = policy_status is not None and bool(policy_status.restore_hold)
    is_unapplied = policy_status is not None and bool(policy_status.unapplied)
    if step.state and step.revision == id_or_empty(target) and step.state not in NO_VERDICT:
        node_class = _classify_by_step(step)
        # Until the revision has passed all waves, the step itself follows the reports, and a difference is a failure.
        if node_class.state == "succeeded" and (is_held or is_unapplied) and target and target.has_passed_waves:
            return node_class._replace(state="deferred" if is_held else "unapplied")
        is_overridden = policy_status is not None and policy_status.is_version_overridden
        if node_class.state == "succeeded" and is_overridden and target and target.has_passed_waves:
            return node_class._replace(state="overridden")
        # An override may have been added or removed since the step started.
        is_partial = step.is_partial or (
            policy_status is not None and (bool(policy_status.partial_reason) or policy_status.is_change_guarded)
        )
        if node_class.state == "succeeded" and is_partial:
            return node_class._replace(state="blocked" if policy_status and policy_status.guarded else "overridden")
        return node_class._replace(is_partial=is_partial)
    if step.state in step_states.IN_PROGRESS:
        return _classify_by_step(step)
    if is_held or has_slot or (policy_status is not None and policy_status.has_failed):
        return NodeClass("deferred", has_slot=has_slot)
    if policy_status is None:
        return NodeClass()
    if policy_status.guarded:
        return NodeClass("blocked")
    if policy_status.overridden_by:
        return NodeClass("overridden")
    return NodeClass("unapplied" if is_unapplied else "unchanged")


def _classify_for_job(rollout: Rollout, assignment: Assignment, *, is_selected: bool, is_open: bool) -> NodeClass:
    """Determines a node's state and next step in a job rollout. `is_open` is whether the node's wave has started."""
    step = find_step(assignment, rollout.domain_rollout.name) or Step()
    # Compare deadlines to distinguish this job from a deleted job with the same name.
    has_started = rollout.job is not None and step.expire_time.ToMilliseconds() == rollout.job.expire_ms
    if has_started and not (
        rollout.job and is_job_step_retried(step, rollout.target, rollout.job.decisions.local_retries)
    ):
        return _classify_by_step(step)
    if not (is_selected or has_started):
        return NodeClass()
    has_slot, other_steps = step.state in UNAVAILABLE, list_other_steps(assignment, rollout.domain_rollout.name)
    return NodeClass(
        "ready" if can_be_overtaken(other_steps) and step.state not in step_states.IN_PROGRESS else "deferred",
        has_slot=has_slot,
        is_behind=True,
        changes=True,
        may_step=(is_open or has_slot) and not (rollout.is_paused or rollout.is_aborted),
        revision=rollout.target,
        needs_update=True,
        is_broken=step.state in BROKEN_PHASES,
        is_busy=find_step_in_progress(assignment) is not None,
        touched=find_touched_components(rollout.job.spec.action) if rollout.job else None,
    )


def _classify_by_step(step: Step) -> NodeClass:
    wave = _BY_ID if step.is_wave_by_id else step.wave
    return NodeClass(_STEP_STATES[step.state], wave, step.state in UNAVAILABLE)


def _has_supported_constraints(snapshot: Snapshot, rows: Rows) -> Mask:
    """Returns a mask of the nodes whose own constraints have no settings from a newer release."""
    values, codes = snapshot.columns.values["constraints"].values, snapshot.column("constraints", rows)
    supported = [
        code for code in np.unique(codes).tolist() if is_understood(node_pb2.Constraints.FromString(values[code]))
    ]
    return np.isin(codes, supported)
