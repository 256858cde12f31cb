"""I38: a change touches a working component of a group's member only while its partner can take over.

The partner must be connected, idle, and healthy in those components. A change of only failed components is a repair,
which waits only for the partner's repair.

Each admission is checked against the deciding controller's events, even during faults, and so is each delivery. These
checks use neither the product's group index nor its definition of availability. Without faults, the controller's events
are also true, so what the nodes really do is checked too.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from controller.fleet.assignment.record import read_assignment
from controller.fleet.assignment.redundancy_groups import read_permit
from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import StateView
from controller.fleet.twin.node import find_node
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, LINK_STATE, NODE_SPEC
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.simulation.rollouts.model import GROUP_LABEL, JOB_COMPONENT, REMOVED, ROOT, VERSION
from tests.simulation.rollouts.nodes import Component, Node
from tests.simulation.world import require

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

_IN_PROGRESS = (StepPhase.DRAINING, StepPhase.UPDATING, StepPhase.SOAKING)
_BROKEN = (StepPhase.SILENT, StepPhase.STUCK)


class _Member(NamedTuple):
    """A node as a controller knows it."""

    is_live: bool
    is_changing: bool
    has_broken_step: bool
    working: set[str]
    failed: set[str]

    @property
    def is_available(self) -> bool:
        return self.is_live and not (self.is_changing or self.has_broken_step or self.failed)


class Groups:
    """Checks the group limit, which is always 1. The checks raise `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts = rollouts
        #: The members of a group whose controller knows their true state, because there are no faults.
        self.observed: list[Node] = []
        #: The nodes whose latest change touched only components that were really down.
        self._repairs: set[Node] = set()

    @contextmanager
    def admitting(
        self, proposal: Proposal, domain: str, names: Iterable[str], *, is_permit: bool = False
    ) -> Iterator[None]:
        """Checks the steps or permits that the block drafts for the named nodes.

        A step that has not reached its node stops further steps, but no permit. Otherwise, the steps that a remote
        master-of-record has proposed for both members would wait for each other. Nor does it stop the next step of a
        partner that holds a permit, which it already waits for. That step needs another permit.
        """
        nodes = self._rollouts.nodes
        groups = {node: group for node in nodes.values() if (group := _find_group(proposal, domain, node))}
        members = {node: _read_member(proposal, domain, node, counts_proposals=not is_permit) for node in groups}
        started = {node: _read_member(proposal, domain, node, counts_proposals=False) for node in groups}
        holders = {node for node in groups if read_permit(proposal, domain, node.name).HasField("grant_time")}
        before = {
            node: _list_admissions(proposal, domain, node) for node in map(nodes.__getitem__, names) if node in groups
        }
        yield
        for node in holders:
            if not read_permit(proposal, domain, node.name).HasField("grant_time"):
                members[node] = _read_member(proposal, domain, node, counts_proposals=False)  # It was just returned.
        for node, old in before.items():
            admissions, own = _list_admissions(proposal, domain, node), members[node]
            touched = {name for key in admissions.keys() - old.keys() for name in admissions[key]}
            if not (touched and own.is_live):
                continue
            for partner, other in (started if node in holders and not is_permit else members).items():
                require(
                    partner is node or groups[partner] != groups[node] or _may_change(own, other, touched),
                    "I38",
                    f"{node.name} may change {sorted(touched)} as {own}, although {partner.name} is {other}",
                )
            members[node] = own._replace(is_changing=True)

    def delivering(self, state: StateView, node: Node, delivered: action_pb2.ResolvedConfig) -> None:
        """Checks that a member is sent a change only while it counts as unavailable."""
        if _find_group(state, node.domain, node) and _read_member(state, node.domain, node).is_available:
            for name, part in delivered.components.items():
                component = node.components[name]
                require(
                    component.target(part) == component.values,
                    "I38",
                    f"{node.name} is sent a change of {name} without a step or a permit",
                )

    def change_started(self, node: Node, touched: Collection[str]) -> None:
        """Checks that a node restarts working components only while its partner really runs them."""
        working = [name for name in touched if not node.components[name].is_down]
        self._repairs.discard(node)
        if not working:
            self._repairs.add(node)
            return
        for other in self.observed if node in self.observed else ():
            # A repair may have been admitted after this change.
            is_idle = not (other.update or other.commands.running) or other in self._repairs
            require(
                other is node
                or (other.is_online and is_idle and not any(other.components[e].is_down for e in working)),
                "I38",
                f"{node.name} restarts {working} while {other.name} is not serving",
            )

    def list_partners(self, node: Node) -> list[Node]:
        """Returns the other members of a node's group, as the root knows them."""
        state, nodes = self._rollouts.replica().state, self._rollouts.nodes.values()
        if not (group := _find_group(state, node.domain, node)):
            return []
        return [other for other in nodes if other is not node and _find_group(state, node.domain, other) == group]

    def awaits_partner(self, node: Node) -> bool:
        """Returns whether a node's partner is offline, or has failed and does not run all that works on the node."""
        working = [name for name, component in node.components.items() if not component.is_down]
        return any(
            not other.is_online or (other.is_down and any(_is_missing(other.components[name]) for name in working))
            for other in self.list_partners(node)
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


def _is_missing(component: Component) -> bool:
    return component.is_down or component.values[VERSION] == REMOVED


def _read_member(state_view: StateView, domain: str, node: Node, *, counts_proposals: bool = True) -> _Member:
    link = LINK_STATE.read(state_view, domain, node.subject) or connectivity_pb2.LinkState()
    components = (ACTUAL_STATE.read(state_view, domain, node.subject) or node_pb2.ActualState()).components
    update_states = [update.state for component in components for update in component.updates[:1]]
    received_ids = {update.attempt for component in components for update in component.updates}
    phases = {
        StepPhase(step.state)
        for step in read_assignment(state_view, domain, node.subject).steps
        if counts_proposals
        or step.state != StepPhase.UPDATING.value
        or step.id in received_ids
        or step.command_id in node.commands.runs
    }
    return _Member(
        is_live=link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE and bool(components),
        is_changing=node_pb2.UPDATE_STATE_APPLYING in update_states
        or not phases.isdisjoint(_IN_PROGRESS)
        or read_permit(state_view, domain, node.name).HasField("grant_time"),
        has_broken_step=not phases.isdisjoint(_BROKEN),
        working={e.name for e in components if e.health == node_pb2.RUNTIME_HEALTH_OK},
        failed={e.name for e in components if e.health == node_pb2.RUNTIME_HEALTH_FAILED},
    )


def _list_admissions(state_view: StateView, domain: str, node: Node) -> dict[str, Collection[str]]:
    """Returns the components that each of a node's steps, permitted targets and permitted commands touches."""
    steps = read_assignment(state_view, domain, node.subject).steps
    permit = read_permit(state_view, domain, node.name)
    return {
        **{step.id: [e.name for e in step.components] or [JOB_COMPONENT] for step in steps},
        **{f"{name}/{digest}": [name] for name, digest in permit.components.items()},
        **{command_id: [JOB_COMPONENT] for command_id in permit.command_ids},
    }


def _may_change(own: _Member, partner: _Member, touched: set[str]) -> bool:
    if partner.is_available:
        return True
    if own.failed and (touched <= own.failed or not own.working):
        return not (partner.is_live and partner.failed and partner.is_changing)
    if own.is_available and not partner.failed:
        return False
    return partner.is_live and not partner.is_changing and touched & own.working <= partner.working
