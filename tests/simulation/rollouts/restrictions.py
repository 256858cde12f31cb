"""I47: no change starts on a node during a quarantine, a maintenance, a freeze or a closed window.

The check looks at what nodes start, and at the settings that users wrote. It does not use the gate. A restriction binds
a connected node as soon as its controller has the record and has finished reacting to it. A window or a freeze that the
controller knew of in advance also binds a node that has since lost its link.

There are two exceptions. An urgent rollback from an aborted revision may return a component to values that it has run.
A user's own restart is allowed during a maintenance.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from controller.fleet.assignment.record import get_replaced_revision
from tests.simulation.rollouts.model import VERSION, find_service_stop, is_restricted
from tests.simulation.rollouts.nodes import Node, Update
from tests.simulation.world import require

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

#: How far the start and the end of a freeze or window can be off, because of clock skew and the ticks.
TOLERANCE_MS = 2_000


class Restrictions:
    """Checks the start of each change. The checks raise `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts = rollouts
        #: The offline nodes whose controller knew of all freezes and windows while they were still connected.
        self.informed_nodes: set[Node] = set()
        self._receiver: Node | None = None

    @contextmanager
    def delivering(self, node: Node) -> Iterator[None]:
        """Marks the changes that start in the block as the direct result of a frame."""
        self._receiver = node
        yield
        self._receiver = None

    def update_started(self, node: Node, update: Update) -> None:
        """Checks an update that is past the hook."""
        may_be_rollback = any(
            step.id == update.step
            and step.is_urgent
            and self._rollouts.may_be_aborted(step.source, get_replaced_revision(step))
            for step in node.open_steps
        )
        is_exempt = may_be_rollback and all(
            values == {VERSION: 0} or (name, values) in node.restarts for name, values in update.targets.items()
        )
        if not is_exempt:
            self._check(node, str(update.targets), ("quarantine", "maintenance"))

    def command_started(self, node: Node, command_id: str) -> None:
        """Checks a restart that is past the hook."""
        is_job = command_id in self._rollouts.checks.jobs
        self._check(node, f"command {command_id}", ("quarantine", "maintenance") if is_job else ("quarantine",))

    def _check(self, node: Node, change: str, service_stops: tuple[str, ...]) -> None:
        rollouts = self._rollouts
        replica = rollouts.fleet.controller_of_domain[node.domain].leader
        if (leader := rollouts.leaders.get(replica)) is None:
            return
        link = leader.sessions.links.get(node.name)
        is_told = node is self._receiver or (link is not None and link.is_connected and leader.is_idle)
        if not (is_told or node in self.informed_nodes):
            return
        state, now_ms = leader.state, rollouts.fleet.world.wall_ms
        stop = find_service_stop(state, node.domain, node.subject) if is_told else ""
        require(stop not in service_stops, "I47", f"{node.name} starts {change} during its {stop}")
        path = state.authority.get_path(node.domain) or (node.domain,)
        # A controller goes by its own clock, which is wrong during some faults.
        is_forbidden = all(
            is_restricted(state, path, node.subject, time_ms + offset_ms)
            for time_ms in (now_ms, leader.steady_clock.now_ms())
            for offset_ms in (-TOLERANCE_MS, TOLERANCE_MS)
        )
        require(not is_forbidden, "I47", f"{node.name} starts {change} during a freeze or outside its window")
