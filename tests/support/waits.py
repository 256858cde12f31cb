"""Asks the gate about nodes that have no partners."""

from collections.abc import Callable

from controller.fleet.dispatch.desired_state import DesiredStates, MaintainedState
from controller.fleet.gate.case import Wait
from controller.fleet.gate.drift_delays import explain_delays
from controller.fleet.gate.pending_changes import list_declared_changes
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView
from controller.fleet.twin.drift import NodeDrift
from souverix.v1.drift_pb2 import WAIT_REASON_FREEZE, DriftDelay

FROZEN = Wait(WAIT_REASON_FREEZE, "frozen")


def wait_unless(is_allowed: Callable[..., bool]) -> Callable[..., list[Wait]]:
    """Returns a `find_waits` for a deliverer, which stops the commands that change a node unless they are allowed."""
    return lambda command, node: [FROZEN] if command.needs_permission and not is_allowed(command, node) else []


def build_gate(state_view: StateView, now_ms: int) -> Gate:
    """Returns a gate for which every node is connected."""
    return Gate(state_view, lambda *_: (), now_ms, has_links=True)


def read_maintained_state(state_view: StateView, domain: str, node: str, now_ms: int) -> MaintainedState:
    return DesiredStates(state_view).maintained_state(domain, node, build_gate(state_view, now_ms))


def list_delays(drift: NodeDrift, gate: Gate | None = None) -> list[DriftDelay]:
    gate = gate or build_gate(drift.node.state_view, drift.now_ms)
    return explain_delays(drift, list_declared_changes(drift.node, gate, {}))
