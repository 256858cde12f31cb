"""How a check of nodes is declared, and what it sees of a node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property, reduce
from operator import or_
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.fact_check import CheckContext
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import effective_ms, field_or_effective_ms
from controller.fleet.lifecycle.stages import MAINTENANCE, LifecycleStage, get_lifecycle_stage
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import NodeAt
from controller.readmodel.columns import Column, NodeColumns
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.v1 import lifecycle_pb2, node_pb2

DECOMMISSIONING: Final = (
    LifecycleStage.DECOMMISSIONING_GRACEFUL,
    LifecycleStage.DECOMMISSIONING_EMERGENCY,
)

#: In the other stages, somebody works on the node, or it has left. Drift and lost connectivity are expected then.
IN_SERVICE: Final = frozenset(LifecycleStage) - {
    *MAINTENANCE,
    *DECOMMISSIONING,
    LifecycleStage.UPDATE,
    LifecycleStage.RETIRED,
}

#: A quarantine has its own item, which says more than the node's health or drift.
OPERATING: Final = IN_SERVICE - {LifecycleStage.QUARANTINED}

#: Returns the transitions of a subject's aspect, in order.
History = Callable[[str, Aspect[Any]], Sequence[Write]]

M = TypeVar("M", bound=Message)


class CheckedNode:
    """One node while it is checked. What several checks need is read once."""

    def __init__(
        self,
        context: CheckContext,
        history: History,
        analyzer: DriftAnalyzer,
        supply_policy: AdmissionPolicy,
        node_at: NodeAt,
    ) -> None:
        self.facts, self.limits, _, self.now_ms = context
        self.history = history
        self.analyzer = analyzer
        self.supply_policy = supply_policy
        self.at = node_at
        self.domain, self.subject = node_at.home.domain, node_at.subject
        self.id = node_at.subject.partition("/")[2]
        self.lifecycle, self.stage_since_ms = self.dated_value(LIFECYCLE, "last_transition_time")
        self.stage = get_lifecycle_stage(self.lifecycle)
        #: The earliest time at which a check may have another result, although nothing is written.
        self.requeue_at_ms: int | None = None

    @cached_property
    def report(self) -> node_pb2.ActualState:
        """The last report; empty if the node never reported."""
        return self.value(ACTUAL_STATE) or node_pb2.ActualState()

    @cached_property
    def report_ms(self) -> int | None:
        """When the last report took effect; None if the node never reported."""
        return self.written_ms(ACTUAL_STATE)

    @cached_property
    def drift(self) -> NodeDrift:
        """The comparison with its desired state."""
        return self.analyzer.drift_of(self.at)

    def key(self, aspect: Aspect[Any]) -> Key:
        """Returns the key of one of the node's aspects."""
        return Key(self.domain, self.subject, aspect)

    def value(self, aspect: Aspect[M]) -> M | None:
        """Returns the value of one of the node's aspects, or None if it was never written."""
        return aspect.read(self.facts, self.domain, self.subject)

    def written_ms(self, aspect: Aspect[Any]) -> int | None:
        """Returns when the value of one of the node's aspects took effect, or None if it was never written."""
        write = self.facts.winner(self.key(aspect))
        return None if write is None else effective_ms(self.facts, self.key(aspect), write)

    def dated_value(self, aspect: Aspect[M], time_field: str) -> tuple[M, int]:
        """Returns a value and since when it holds, by `time_field` or its event. Without one: an empty value and 0."""
        key = self.key(aspect)
        write = self.facts.winner(key)
        if write is None:
            return aspect.message(), 0
        return write.body(), field_or_effective_ms(self.facts, key, write, time_field)

    def requeue_at(self, time_ms: int) -> None:
        """Schedules another check of the node at `time_ms`, in milliseconds since the epoch, unless that has passed."""
        if time_ms > self.now_ms:
            self.requeue_at_ms = min(time_ms, self.requeue_at_ms or time_ms)

    def has_lasted(self, since_ms: int, duration_s: float) -> bool:
        """Tells whether a duration has passed. If not, the node is checked again when it has."""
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
        """Returns a problem of this node. `step` has the arguments of the next command; by default, it describes it."""
        next_step = f"souverixctl {step or f'describe node {self.id}'}"
        return Condition(
            kind, self.domain, self.subject, severity, since_ms, message, next_step, extent, 1
        )


Mask = npt.NDArray[np.bool_]
Times = npt.NDArray[np.int64]


class Fleet:
    """Many nodes at once: some rows of the read model's columns. `requeue_at` takes rows, and a time for each."""

    def __init__(
        self,
        context: CheckContext,
        columns: NodeColumns,
        rows: npt.NDArray[np.int64],
        requeue_at: Callable[[npt.NDArray[np.int64], Times], None],
    ) -> None:
        self.facts, self.limits, _, self.now_ms = context
        self._columns = columns
        self._rows = rows
        self._requeue_at = requeue_at

    def column(self, name: str) -> Column:
        """Returns a field of `NodeSummary`, with one value for each node."""
        return self._columns.column(name, self._rows)

    def any_of(self, name: str, *values: int) -> Mask:
        """Returns the nodes for which a column has one of some values."""
        column = self.column(name)
        return reduce(or_, (column == int(value) for value in values))

    def where(self, name: str, holds: Callable[[Any], bool]) -> Mask:
        """Returns the nodes for which a column of texts, such as "domain", has a value that fulfils a condition."""
        codes, values = self.column(name), self._columns.values[name].values
        results = np.zeros(len(values), np.bool_)
        for code in set(codes.tolist()):
            results[code] = holds(values[code])
        return results[codes]

    def in_stages(self, stages: Collection[LifecycleStage]) -> Mask:
        """Returns the nodes that are in one of some lifecycle stages."""
        present, which = self._stages
        return np.array([stage in stages for stage in present], np.bool_)[which]

    @cached_property
    def _stages(self) -> tuple[list[LifecycleStage], npt.NDArray[np.intp]]:
        """The stages that occur, and for each node the index of its stage among them."""
        states = self._columns.values["lifecycle_state"].values
        pairs = self.column("recorded_phase").astype(np.int64) * len(states) + self.column(
            "lifecycle_state"
        )
        distinct, which = np.unique(pairs, return_inverse=True)
        parts = (divmod(pair, len(states)) for pair in distinct.tolist())
        recorded = (lifecycle_pb2.LifecycleState(phase=p, state=states[code]) for p, code in parts)
        return list(map(get_lifecycle_stage, recorded)), which

    def has_lasted(self, nodes: Mask, since_ms: Times, duration_s: float) -> Mask:
        """Returns those of some nodes for which a duration has passed. The others are checked again when it has."""
        end_ms = since_ms + int(duration_s * 1000)
        waiting = nodes & (end_ms > self.now_ms)
        self._requeue_at(self._rows[waiting], end_ms[waiting])
        return nodes & ~waiting


class Members(NamedTuple):
    """The nodes of a `Fleet` that have one kind of problem: all that a group shows of them.

    Time and severity are one for all nodes, or one for each. The time is `NEVER` for a node of which the columns do not
    tell enough. It is checked by its facts.
    """

    kind: AttentionKind
    nodes: Mask | bool
    since_ms: Times | int
    severity: Column | Severity = Severity.MEDIUM
    #: True: the conditions name the relay of each node.
    names_relay: bool = False


CheckNode = Callable[[CheckedNode], Iterable[Condition]]
Candidates = Callable[[Fleet], Mask]
FindMembers = Callable[[Fleet], Iterable[Members]]


class NodeCheck(NamedTuple):
    """See `node_check`."""

    stages: frozenset[LifecycleStage]
    candidates: Candidates
    members: FindMembers | None
    ignores: NodeChange
    evaluate: CheckNode

    @property
    def source_prefix(self) -> str:
        """Followed by "nodes/{id}", this is the source of the check's conditions for that node."""
        return f"{self.evaluate.__name__}:"


#: For `ignores`, in a check that reads neither a measurement nor a policy, nor the time of a report.
MEASUREMENTS_AND_POLICIES: Final = NodeChange.MEASUREMENTS | NodeChange.POLICIES


def node_check(
    *,
    candidates: Candidates,
    stages: Collection[LifecycleStage] = tuple(LifecycleStage),
    members: FindMembers | None = None,
    ignores: NodeChange = NodeChange.NOTHING,
) -> Callable[[CheckNode], NodeCheck]:
    """Declares a check of the nodes in some lifecycle stages. It runs after each change for a node, except for the
    kinds of change that it `ignores`.

    Only `candidates` are checked. They may be too many, but must include each node that has the problem or will get it
    by time alone. `members` is for problems that thousands of nodes have at once. It gets the candidates, and finds the
    same as the check, at most one problem for each node. The check then runs only for the texts of single items.
    """
    return lambda evaluate: NodeCheck(frozenset(stages), candidates, members, ignores, evaluate)
