"""Fills in the fields of a `Node` that say why changes wait."""

from typing import Final

from controller.auth.authorizer import DomainVisibility
from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import Change, ChangeKind
from controller.fleet.gate.drift_delays import explain_delays
from controller.fleet.gate.pending_changes import (
    Turns,
    build_wait_messages,
    iter_requested_changes,
    list_declared_changes,
)
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView, set_time
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.live_columns import LiveColumns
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
        self._freshness, self._index, self._is_visible = freshness, index, is_visible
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
        node, turns = drift.node, self._find_turns(drift.node)
        changes = list_declared_changes(node, self._gate, turns)
        requests = list(iter_requested_changes(node, self._gate, turns)) if self._index else []
        if link_wait := self._find_link_wait(node.domain):
            for _, waits in (*changes, *requests):
                # Whose turn it is there is unknown.
                waits[:] = [*(wait for wait in waits if wait not in turns.values()), link_wait]
        message.drift.delays.extend(explain_delays(drift, changes))
        message.waits.extend(build_wait_messages(node, [*changes, *requests], self._is_visible))

    def _find_turns(self, node: AssignedNode) -> Turns:
        index = self._index
        if index is None or index.columns.find_turns is None or (row := index.read_now(node.subject)) is None:
            return {}
        return index.columns.find_turns(row, self._freshness.now_ms)

    def _find_link_wait(self, domain: str) -> Wait | None:
        """Returns a wait if the controller that serves a domain's nodes is out of reach."""
        freshness = self._freshness
        if self._index is None or freshness.schedules(domain) or not freshness.is_disconnected(domain):
            return None
        link = "between syncs" if freshness.is_between_syncs(domain) else "disconnected"
        link = "air-gapped" if freshness.is_air_gapped(domain) else link
        return Wait(drift_pb2.WAIT_REASON_OFFLINE, f"last known state; domain {domain} is {link}")
