"""Tracks agents that keep calling a controller which does not serve their node.

This happens after a node has moved to another controller, until its agent joins that controller. It also happens if a
restore or a revocation removes a move that the agent has already followed. No log records such a move any more, so the
agent's calls are the only evidence.
"""

from collections.abc import Iterator

from controller.fleet.attention.signals import StrayAgent
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.state_view import find_node_placement
from federation.state.state import FederationState

#: Maximum number of tracked agents. Further agents are tracked once earlier ones have stopped calling.
MAX_STRAY_AGENTS = 100

#: How long an agent must keep calling before it is reported. Its node's records may still be in transit.
GRACE_PERIOD_S = 60.0

#: How long an agent is reported after its last call.
RETENTION_S = 600.0


def find_stray_agent(state: FederationState, node: str) -> StrayAgent | None:
    """Returns the signal for an agent that calls the controller of `state`, or None if its node belongs there."""
    placement = find_node_placement(state, f"nodes/{node}")
    if placement is None:
        return StrayAgent(node, "")
    is_served = delivering_controller(state.authority, placement.domain) == state.controller
    return None if is_served else StrayAgent(node, placement.domain)


class StrayAgents:
    """The stray agents that have recently called one replica. Times are monotonic."""

    def __init__(self) -> None:
        #: The times of each node's first and last call, ordered by the last.
        self._calls: dict[str, tuple[float, float]] = {}

    def record_call(self, state: FederationState, node: str, now_s: float) -> None:
        """Records a rejected call, if the reason is that this controller does not serve the node."""
        self._expire(now_s)
        first_s, _ = self._calls.pop(node, (now_s, now_s))
        if len(self._calls) < MAX_STRAY_AGENTS and find_stray_agent(state, node):
            self._calls[node] = first_s, now_s

    def iter_signals(self, state: FederationState, now_s: float) -> Iterator[StrayAgent]:
        """Yields the agents that need an operator."""
        self._expire(now_s)
        for node, (first_s, last_s) in list(self._calls.items()):
            if last_s - first_s >= GRACE_PERIOD_S and (signal := find_stray_agent(state, node)):
                yield signal

    def _expire(self, now_s: float) -> None:
        while (oldest := next(iter(self._calls), "")) and self._calls[oldest][1] < now_s - RETENTION_S:
            del self._calls[oldest]
