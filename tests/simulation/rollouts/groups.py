"""I38: no change starts on an available member of a redundancy group that has an unavailable member.

Each admission is checked against the deciding controller's events, even during faults, and so is each delivery. These
checks use neither the product's group index nor its definition of availability. Without faults, the controller's events
are also true, so what the nodes really do is checked too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from controller.fleet.assignment.record import read_assignment
from controller.fleet.assignment.redundancy_groups import read_permit
from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import StateView
from controller.fleet.twin.node import find_node
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, LINK_STATE, NODE_SPEC
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.simulation.rollouts.checks import require
from tests.simulation.rollouts.model import GROUP_LABEL, ROOT
from tests.simulation.rollouts.nodes import Node

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

_OUT_OF_SERVICE = (StepPhase.UPDATING, StepPhase.SOAKING, StepPhase.SILENT, StepPhase.STUCK)


class Groups:
    """Checks the group limit, which is always 1. The checks raise `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts = rollouts
        #: The members of a group whose controller knows their true state, because there are no faults.
        self.observed: list[Node] = []

    @contextmanager
    def admitting(self, proposal: Proposal, domain: str, names: Iterable[str]) -> Iterator[None]:
        """Checks the steps and permits that the block drafts for the named nodes."""
        nodes = self._rollouts.nodes
        available = [
            node
            for node in map(nodes.__getitem__, names)
            if _find_group(proposal, domain, node) and _is_available(proposal, domain, node)
        ]
        yield
        for node in available:
            if _is_available(proposal, domain, node):
                continue
            group = _find_group(proposal, domain, node)
            for other in nodes.values():
                require(
                    other is node
                    or _find_group(proposal, domain, other) != group
                    or _is_available(proposal, domain, other),
                    "I38",
                    f"{node.name} may change although {other.name} is unavailable",
                )

    def delivering(self, state: StateView, node: Node, delivered: action_pb2.ResolvedConfig) -> None:
        """Checks that a member is sent a change only while it counts as unavailable."""
        if _find_group(state, node.domain, node) and _is_available(state, node.domain, node):
            for name, part in delivered.components.items():
                component = node.components[name]
                require(
                    component.target(part) == component.values,
                    "I38",
                    f"{node.name} is sent a change of {name} without a step or a permit",
                )

    def change_started(self, node: Node) -> None:
        """Checks that a node starts an update or a job's command only while its partner is really serving."""
        for other in self.observed if node in self.observed else ():
            require(
                other is node or (other.is_online and other.update is None and not other.is_down),
                "I38",
                f"{node.name} restarts while {other.name} is not serving",
            )

    def is_failed_member(self, state_view: StateView, domain: str, node: Node) -> bool:
        """Returns whether a member is known to be down. Its update is a repair, which need not wait for its wave."""
        if not _find_group(state_view, domain, node):
            return False
        report = ACTUAL_STATE.read(state_view, domain, node.subject) or node_pb2.ActualState()
        return report.runtime.health == node_pb2.RUNTIME_HEALTH_FAILED


def _find_group(state_view: StateView, domain: str, node: Node) -> str:
    """Returns the name of a node's group if the node is in `domain`, or else an empty string."""
    root = DOMAIN_SPEC.read(state_view, ROOT, f"domains/{ROOT}")
    node_at = find_node(state_view, node.subject) if root and root.redundancy_groups.label else None
    if node_at is None or node_at.placement.domain != domain:
        return ""
    spec = NODE_SPEC.read(state_view, domain, node.subject) or node_pb2.NodeSpec()
    return spec.labels.get(GROUP_LABEL, "")


def _is_available(state_view: StateView, domain: str, node: Node) -> bool:
    link = LINK_STATE.read(state_view, domain, node.subject) or connectivity_pb2.LinkState()
    report = ACTUAL_STATE.read(state_view, domain, node.subject) or node_pb2.ActualState()
    update_states = [update.state for component in report.components for update in component.updates[:1]]
    steps = read_assignment(state_view, domain, node.subject).steps
    return (
        link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
        and report.runtime.health == node_pb2.RUNTIME_HEALTH_OK
        and node_pb2.UPDATE_STATE_APPLYING not in update_states
        and not any(step.state in map(int, _OUT_OF_SERVICE) for step in steps)
        and not read_permit(state_view, domain, node.name).HasField("grant_time")
    )
