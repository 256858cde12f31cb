"""How a check of nodes is declared, and what it sees of a node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.fact_check import CheckContext
from controller.fleet.attention.rules import Limits, Severity
from controller.fleet.facts import stated_ms
from controller.fleet.lifecycle.stages import MAINTENANCE, Stage, stage_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.node import NodeAt
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.v1 import node_pb2

DECOMMISSIONING: Final = (Stage.DECOMMISSIONING_GRACEFUL, Stage.DECOMMISSIONING_EMERGENCY)

#: In the other stages, somebody works on the node, or it has left. Drift and lost connectivity are expected then.
IN_SERVICE: Final = frozenset(Stage) - {*MAINTENANCE, *DECOMMISSIONING, Stage.UPDATE, Stage.RETIRED}

#: A quarantine has its own item, which says more than the node's health or drift.
OPERATING: Final = IN_SERVICE - {Stage.QUARANTINED}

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
        self.stage = stage_of(self.lifecycle)
        #: The earliest time at which a check may have another result, although nothing is written.
        self.requeue_at_ms: int | None = None

    @cached_property
    def report(self) -> node_pb2.ActualState:
        """The last report; empty if the node never reported."""
        return self.value(ACTUAL_STATE) or node_pb2.ActualState()

    @cached_property
    def drift(self) -> NodeDrift:
        """The comparison with its desired state. `report_ms` in it is when the last report took effect."""
        return self.analyzer.drift_of(self.at)

    def key(self, aspect: Aspect[Any]) -> Key:
        """Returns the key of one of the node's aspects."""
        return Key(self.domain, self.subject, aspect)

    def value(self, aspect: Aspect[M]) -> M | None:
        """Returns the value of one of the node's aspects, or None if it was never written."""
        return aspect.read(self.facts, self.domain, self.subject)

    def dated_value(self, aspect: Aspect[M], time_field: str) -> tuple[M, int]:
        """Returns a value and since when it holds, by `time_field` or its event. Without one: an empty value and 0."""
        key = self.key(aspect)
        write = self.facts.winner(key)
        if write is None:
            return aspect.message(), 0
        return write.body(), stated_ms(self.facts, key, write, time_field)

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


class Fleet(NamedTuple):
    """All nodes at once. `column` returns a field of `NodeSummary`, with one row for each node."""

    column: Callable[[str], npt.NDArray[Any]]
    limits: Limits
    now_ms: int

    def any_of(self, name: str, *values: int) -> npt.NDArray[np.bool_]:
        """Returns the rows in which a column has one of some values."""
        return np.isin(self.column(name), values)


CheckNode = Callable[[CheckedNode], Iterable[Condition]]
Candidates = Callable[[Fleet], npt.NDArray[np.bool_]]


class NodeCheck(NamedTuple):
    """See `node_check`."""

    stages: frozenset[Stage]
    candidates: Candidates | None
    evaluate: CheckNode


def node_check(
    *, candidates: Candidates | None, stages: Collection[Stage] = tuple(Stage)
) -> Callable[[CheckNode], NodeCheck]:
    """Declares a check of the nodes in some lifecycle stages. It runs after each write to a node.

    After a start, only `candidates` are checked. They may be too many, but must include each node that has the problem
    or will get it by time alone. None: the columns do not tell, and `feed.py` scans for such nodes.
    """
    return lambda evaluate: NodeCheck(frozenset(stages), candidates, evaluate)
