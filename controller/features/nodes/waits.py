"""Fills in the fields of a `Node` that say why changes wait."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from controller.auth.authorizer import DomainVisibility
from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import Change, ChangeKind
from controller.fleet.gate.drift_delays import explain_delays
from controller.fleet.gate.pending_changes import (
    PendingChange,
    Turns,
    build_wait_messages,
    iter_requested_changes,
    list_declared_changes,
)
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView, set_time
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.row_groups import Rows
from souverix.v1 import drift_pb2, node_pb2

#: The waits that `EffectiveDesiredState.change_blocker` shows, whether or not a change is pending.
_BLOCKER_REASONS: Final = (
    drift_pb2.WAIT_REASON_OBSERVE_ONLY,
    drift_pb2.WAIT_REASON_FREEZE,
    drift_pb2.WAIT_REASON_WINDOW,
    drift_pb2.WAIT_REASON_CONSTRAINT,
    drift_pb2.WAIT_REASON_VERSION_SKEW,
)


class NodeWaits:
    """Asks the gate about nodes.

    `index` is the node index, which describes only the committed state. Without it, the answers omit redundancy groups,
    waves, slots, jobs and commands. `is_visible` selects the domains whose principals the answers may name.
    """

    def __init__(
        self, state_view: StateView, freshness: Freshness, index: LiveColumns | None, is_visible: DomainVisibility
    ) -> None:
        self._state_view, self._freshness, self._index, self._is_visible = state_view, freshness, index, is_visible
        self._gate = Gate(state_view, index.groups.find_known_nodes if index else lambda *_: (), freshness.now_ms)

    def fill_change_blocker(self, message: node_pb2.Node, node: AssignedNode) -> None:
        """Fills in the freezes and constraints that would stop any edit."""
        waits = self._gate.find_waits(node, Change(ChangeKind.EDIT, ()))
        if waits := [wait for wait in waits if wait.reason in _BLOCKER_REASONS]:
            blocker, end_times_ms = message.effective_desired_state.change_blocker, [wait.end_ms for wait in waits]
            blocker.reasons.extend(wait.message for wait in waits)
            if all(end_times_ms):
                set_time(blocker.end_time, max(filter(None, end_times_ms)))

    def fill(self, message: node_pb2.Node, drift: NodeDrift) -> None:
        """Fills in `waits` and `drift.delays`."""
        node, index = drift.node, self._index
        row = index.read_now(node.subject) if index else None
        changes, requests = self._list_changes(node, {} if row is None else self._find_turns(np.array([row]))[0])
        message.drift.delays.extend(explain_delays(drift, changes))
        message.waits.extend(build_wait_messages(node, [*changes, *requests], self._is_visible))

    def iter_waits(self, columns: NodeColumns, rows: Rows) -> Iterator[list[drift_pb2.NodeWait]]:
        """Yields `Node.waits` for each of the distinct `rows` of the index. It does not refresh them."""
        analyzer = DriftAnalyzer(self._state_view, self._freshness.now_ms)
        for subject, turns in zip(columns.subjects(rows), self._find_turns(rows), strict=True):
            if (location := find_node(self._state_view, subject)) is None:
                yield []
                continue
            node = analyzer.assignments(location.placement.domain).read_node(subject)
            changes, requests = self._list_changes(node, turns)
            yield list(build_wait_messages(node, [*changes, *requests], self._is_visible))

    def _list_changes(self, node: AssignedNode, turns: Turns) -> tuple[list[PendingChange], list[PendingChange]]:
        """Returns a node's declared changes, and its jobs and commands."""
        changes = list_declared_changes(node, self._gate, turns)
        requests = list(iter_requested_changes(node, self._gate, turns)) if self._index else []
        if link_wait := self._find_link_wait(node.domain):
            for _, waits in (*changes, *requests):
                # Whose turn it is there is unknown.
                waits[:] = [*(wait for wait in waits if wait not in turns.values()), link_wait]
        return changes, requests

    def _find_turns(self, rows: Rows) -> list[Turns]:
        find_turns = self._index.columns.find_turns if self._index else None
        return find_turns(rows, self._freshness.now_ms) if find_turns else [{} for _ in rows]

    def _find_link_wait(self, domain: str) -> Wait | None:
        """Returns a wait if the controller that serves a domain's nodes is out of reach."""
        freshness = self._freshness
        if self._index is None or freshness.schedules(domain) or not freshness.is_disconnected(domain):
            return None
        link = "between syncs" if freshness.is_between_syncs(domain) else "disconnected"
        link = "air-gapped" if freshness.is_air_gapped(domain) else link
        return Wait(drift_pb2.WAIT_REASON_OFFLINE, f"last known state; domain {domain} is {link}")
