"""I44: in a settled fleet, every restore hold has a reason, and is reported."""

from typing import TYPE_CHECKING

from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from souverix.v1 import drift_pb2
from tests.simulation.replica import Replica
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import require
from tests.support.waits import list_delays

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts


def check_hold(rollouts: Rollouts, replica: Replica, node: Node) -> None:
    """Checks what the leader of a node's controller shows. Raises `InvariantViolated`."""
    controller, state = replica.controller, replica.state
    node_at = find_node(state, node.subject)
    if not (node.is_online and node_at and node_at.placement.domain == node.domain):
        return
    drift = DriftAnalyzer(state, controller.wall_ms()).compute_drift(node_at)
    if not drift.held:
        return
    described = f"{node.name} is held"
    has_lost_writes = controller.name in rollouts.fleet.history.forgetful
    require(has_lost_writes or (node.moves and rollouts.may_have_lost_writes), "I44", f"{described}, but lost nothing")
    require(drift.state != drift_pb2.DRIFT_STATE_IN_SPEC, "I44", f"{described}, but in spec")
    reasons = [delay.reason for delay in list_delays(drift)]
    require(drift_pb2.DELAY_REASON_HELD in reasons or drift.node.blocker, "I44", f"{described}, but does not say so")
    if not drift.node.blocker:
        assigned = rollouts.declaration(state, node.domain, node).merge(rollouts.specs(rollouts.pins(drift.node)))
        for name in sorted(drift.held):
            values = node.components[name].values
            require(values != assigned.get(name), "I44", f"{described}, but {name} runs its assigned {values}")
