"""The `node_check` decorator, and the single-node and vectorized views that node checks receive."""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property, reduce
from operator import or_
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import Severity
from controller.fleet.held_reports import find_latest_report
from controller.fleet.lifecycle.stages import MAINTENANCE, LifecycleStage, get_lifecycle_stage
from controller.fleet.state_view import get_effective_ms, get_field_or_effective_ms
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import LocatedNode
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.row_groups import split_rows
from federation.events.aspects import LIFECYCLE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.v1 import lifecycle_pb2, node_pb2

DECOMMISSIONING: Final = (LifecycleStage.DECOMMISSIONING_GRACEFUL, LifecycleStage.DECOMMISSIONING_EMERGENCY)

#: Stages in which drift and lost connectivity are unexpected, because the node is not being serviced or removed.
IN_SERVICE: Final = frozenset(LifecycleStage) - {
    *MAINTENANCE,
    *DECOMMISSIONING,
    LifecycleStage.UPDATE,
    LifecycleStage.RETIRED,
}

#: Stages in which health and drift are reported. Quarantined nodes already have a more specific item.
OPERATING_STAGES: Final = IN_SERVICE - {LifecycleStage.QUARANTINED}

#: A function that returns the transitions of a subject's aspect, oldest first.
HistoryReader = Callable[[str, Aspect[Any]], Sequence[Write]]


class CheckedNode:
    """The view of one node that is passed to checks. Values used by several checks are cached."""

    def __init__(
        self,
        context: CheckContext,
        history: HistoryReader,
        analyzer: DriftAnalyzer,
        supply_policy: SupplyPolicyEvaluator,
        located_node: LocatedNode,
    ) -> None:
        self.state_view, self.limits, self.now_ms = context.state_view, context.limits, context.now_ms
        self.history = history
        self.analyzer = analyzer
        self.supply_policy = supply_policy
        self.located_node = located_node
        self.domain, self.subject = located_node.placement.domain, located_node.subject
        self.id = located_node.subject.partition("/")[2]
        self.lifecycle, self.stage_since_ms = self.value_with_time(LIFECYCLE, "last_transition_time")
        self.stage = get_lifecycle_stage(self.lifecycle)
        #: The earliest time at which a check's result may change without a write.
        self.requeue_at_ms: int | None = None

    @cached_property
    def report(self) -> node_pb2.ActualState:
        """The node's latest report, or an empty report if it has never reported."""
        write = find_latest_report(self.state_view, self.domain, self.subject)
        return node_pb2.ActualState() if write is None else write.body()

    @cached_property
    def report_ms(self) -> int | None:
        """When the latest report took effect, or None if the node has never reported."""
        write = find_latest_report(self.state_view, self.domain, self.subject)
        return None if write is None else self.written_ms(write.aspect)

    @cached_property
    def drift(self) -> NodeDrift:
        """The node's drift from its desired state."""
        return self.analyzer.compute_drift(self.located_node)

    def key(self, aspect: Aspect[Any]) -> Key:
        """Returns the key of one of the node's aspects."""
        return Key(self.domain, self.subject, aspect)

    def value[M: Message](self, aspect: Aspect[M]) -> M | None:
        """Returns the value of one of the node's aspects, or None if it was never written."""
        return aspect.read(self.state_view, self.domain, self.subject)

    def written_ms(self, aspect: Aspect[Any]) -> int | None:
        """Returns when the value of one of the node's aspects took effect, or None if it was never written."""
        write = self.state_view.winner(self.key(aspect))
        return None if write is None else get_effective_ms(self.state_view, self.key(aspect), write)

    def value_with_time[M: Message](self, aspect: Aspect[M], time_field: str) -> tuple[M, int]:
        """Returns an aspect's value and its start time, or an empty value and 0 if it was never written.

        The time is read from `time_field` if that is set, and is otherwise the time the write took effect.
        """
        key = self.key(aspect)
        write = self.state_view.winner(key)
        if write is None:
            return aspect.message(), 0
        return write.body(), get_field_or_effective_ms(self.state_view, key, write, time_field)

    def requeue_at(self, time_ms: int) -> None:
        """Schedules another check of the node at `time_ms` (Unix milliseconds). Times in the past are ignored."""
        if time_ms > self.now_ms:
            self.requeue_at_ms = min(time_ms, self.requeue_at_ms or time_ms)

    def has_lasted(self, since_ms: int, duration_s: float) -> bool:
        """Returns whether `duration_s` has elapsed since `since_ms`. If not, schedules a recheck for that time."""
        end_ms = since_ms + int(duration_s * 1000)
        self.requeue_at(end_ms)
        return self.now_ms >= end_ms

    def condition(
        self,
        kind: AttentionKind,
        since_ms: int,
        message: str,
        step: str = "",
        severity: Severity = Severity.MEDIUM,
        extent: float = 1.0,
    ) -> Condition:
        """Builds a condition for this node.

        Args:
            kind: The kind of problem.
            since_ms: When the problem started, in milliseconds since the epoch.
            message: The description shown to operators.
            step: Arguments of the suggested `souverixctl` command. Defaults to describing the node.
            severity: The severity, which contributes to the score.
            extent: The factor by which a threshold is exceeded; at least 1.
        """
        next_step = f"souverixctl {step or f'describe node {self.id}'}"
        return Condition(kind, self.domain, self.subject, severity, since_ms, message, next_step, extent, 1)


Mask = npt.NDArray[np.bool_]
Times = npt.NDArray[np.int64]


class NodeBatch:
    """A vectorized view of a batch of rows in the node read model.

    The `requeue_at` callback schedules rechecks. It receives an array of rows and an array of times.
    """

    def __init__(
        self,
        context: CheckContext,
        columns: NodeColumns,
        rows: npt.NDArray[np.int64],
        requeue_at: Callable[[npt.NDArray[np.int64], Times], None],
    ) -> None:
        self.state_view, self.limits, self.now_ms = context.state_view, context.limits, context.now_ms
        self._columns = columns
        self._rows = rows
        self._requeue_at = requeue_at

    def column(self, name: str) -> Column:
        """Returns a field of `NodeSummary`, with one value for each node."""
        return self._columns.column(name, self._rows)

    def any_of(self, name: str, *values: int) -> Mask:
        """Returns a mask of the nodes whose column `name` equals one of `values`."""
        column = self.column(name)
        return reduce(or_, (column == int(value) for value in values))

    def where(self, predicate: Callable[..., object], *names: str) -> Mask:
        """Returns a mask of the nodes whose values in the interned columns `names` satisfy `predicate`.

        The predicate receives one argument per column, and is called once per distinct combination.
        """
        results = np.zeros(len(self._rows), np.bool_)
        for indexes in split_rows(np.arange(len(results)), *map(self.column, names)):
            row = self._rows[indexes[0]]
            values = (self._columns.get_value(name, row) for name in names)
            results[indexes] = bool(predicate(*values))
        return results

    def in_stages(self, stages: Collection[LifecycleStage]) -> Mask:
        """Returns a mask of the nodes that are in one of `stages`."""
        distinct_stages, stage_indexes = self._stages
        return np.array([stage in stages for stage in distinct_stages], np.bool_)[stage_indexes]

    @cached_property
    def _stages(self) -> tuple[list[LifecycleStage], npt.NDArray[np.intp]]:
        """The distinct stages in this batch, and each node's index into that list."""
        states = self._columns.values["lifecycle_state"].values
        pairs = self.column("recorded_phase").astype(np.int64) * len(states) + self.column("lifecycle_state")
        distinct_pairs, stage_indexes = np.unique(pairs, return_inverse=True)
        parts = (divmod(pair, len(states)) for pair in distinct_pairs.tolist())
        lifecycles = (lifecycle_pb2.LifecycleState(phase=phase, state=states[code]) for phase, code in parts)
        return list(map(get_lifecycle_stage, lifecycles)), stage_indexes

    def has_lasted(self, nodes: Mask, since_ms: Times, duration_s: float) -> Mask:
        """Returns a mask of the `nodes` for which `duration_s` has elapsed, and schedules a recheck for the others."""
        end_ms = since_ms + int(duration_s * 1000)
        is_waiting = nodes & (end_ms > self.now_ms)
        self._requeue_at(self._rows[is_waiting], end_ms[is_waiting])
        return nodes & ~is_waiting


class GroupMembers(NamedTuple):
    """The nodes in a `NodeBatch` that have one kind of problem, with just enough data to build a group item.

    `since_ms` and `severity` are either scalars or per-node arrays. A time of `NEVER` means that the columns are
    inconclusive, and the node needs a full check.
    """

    kind: AttentionKind
    nodes: Mask | bool
    since_ms: Times | int
    severity: Column | Severity = Severity.MEDIUM


CheckNode = Callable[[CheckedNode], Iterable[Condition]]
CandidateFilter = Callable[[NodeBatch], Mask]
FindMembers = Callable[[NodeBatch], Iterable[GroupMembers]]


class NodeCheck(NamedTuple):
    """See `node_check`."""

    stages: frozenset[LifecycleStage]
    candidates: CandidateFilter
    members: FindMembers | None
    ignores: NodeChange
    evaluate: CheckNode

    @property
    def source_prefix(self) -> str:
        """The prefix that is prepended to "nodes/{id}" to form this check's source name for a node."""
        return f"{self.evaluate.__name__}:"


#: The `ignores` value for checks that do not depend on measurements, policies or report times.
MEASUREMENTS_AND_POLICIES: Final = NodeChange.MEASUREMENTS | NodeChange.POLICIES


def node_check(
    *,
    candidates: CandidateFilter,
    stages: Collection[LifecycleStage] = tuple(LifecycleStage),
    members: FindMembers | None = None,
    ignores: NodeChange = NodeChange.NOTHING,
) -> Callable[[CheckNode], NodeCheck]:
    """Declares a check that runs whenever a node changes.

    Args:
        candidates: A vectorized prefilter. False positives are allowed, but it must select every node that has the
            problem or will develop it through the passage of time alone.
        stages: The lifecycle stages in which nodes are checked.
        members: An optional vectorized form of the check, for problems that can affect thousands of nodes. It receives
            the candidates and must agree with the check, finding at most one problem per node. The check itself then
            runs only for inconclusive nodes and to describe ungrouped items.
        ignores: The types of change that do not trigger the check.
    """
    return lambda evaluate: NodeCheck(frozenset(stages), candidates, members, ignores, evaluate)
