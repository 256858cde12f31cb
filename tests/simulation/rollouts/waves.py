"""I37: a wave that cannot start has not passed, and only a node that has run the whole change is evidence.

The checks take each decision of the engine, and derive the nodes' waves, restrictions and pending changes from the
deciding controller's events and from the model. They use none of the engine's counts or node classes.

A domain's controller knows its own nodes, so wave order within a domain is checked at every step. A lead domain, which
is the owner or an air-gapped site, relies on reports that can be in transit. It must respect only its *steady* nodes:
those to which nothing has happened since the fleet was last at rest.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from controller.features.rollouts.counts import count_nodes
from controller.features.rollouts.engine import RolloutDecision
from controller.features.rollouts.rollout import read_rollout_record
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import Step, find_step
from controller.fleet.assignment.states import BROKEN_PHASES, StepPhase
from controller.fleet.twin.node import find_node
from federation.events.aspects import LINK_STATE
from federation.state.name_collisions import is_hidden_by_collision
from federation.state.state import FederationState
from souverix.v1 import connectivity_pb2, rollout_pb2
from tests.simulation.rollouts.model import (
    VERSION,
    Policy,
    crosses_irreversible_reason,
    find_lead,
    find_service_stop,
    find_wave,
    is_restricted,
    list_known_sites,
    values_of,
)
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import require

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

#: How far two clocks can differ once the faults have ended.
MAX_SKEW_MS = 1_000


class Waves:
    """Checks the wave rule. The checks raise `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts = rollouts
        #: What has happened since the fleet was last at rest: the nodes without new events, the domains that were
        #: partitioned, and the policies that users changed.
        self._unchanged_nodes: set[str] = set()
        self._partitioned: set[str] = set()
        self._changed_policies: set[Policy] = set()
        #: The nodes that each revision has borrowed as canaries.
        self._borrowed = defaultdict[tuple[str, str], set[str]](set)

    def note_rest(self) -> None:
        """Records that all connected controllers are in sync."""
        self._unchanged_nodes = set(self._rollouts.nodes)
        self._partitioned, self._changed_policies = set(self._rollouts.partitioned), set()

    def note_nodes(self, names: Iterable[str]) -> None:
        """Records that a commit has changed some nodes or their domains."""
        self._unchanged_nodes.difference_update(names)

    def note_partition(self, domain: str) -> None:
        """Records that a domain's controller has lost its parent."""
        self._partitioned.add(domain)

    def note_policy(self, policy: Policy) -> None:
        """Records a user's change to a policy, which can hide or expose the values of other policies."""
        self._changed_policies.add(policy)

    def check(self, state: FederationState, decision: RolloutDecision, now_ms: int) -> None:
        """Checks a decision against the state and the time on which it is based."""
        rollout, update = decision.rollout, decision.update
        domain_rollout, waves = rollout.domain_rollout, rollout.strategy.waves
        borrowed = self._borrowed[domain_rollout.name, rollout.target]
        lead = find_lead(
            domain_rollout.owner, state.authority.get_path(domain_rollout.domain) or (), list_known_sites(state)
        )
        if update is not None and not borrowed.issuperset(update.record.canaries):
            require(
                rollout.skips_waves or lead != domain_rollout.owner or not (waves and waves[0].node_filter),
                "I37",
                f"{domain_rollout.name} borrows {update.record.canaries} although its first wave has a filter",
            )
            borrowed.update(update.record.canaries)
        if rollout.target not in self._rollouts.edits.get(Policy(domain_rollout.owner, domain_rollout.id), ()):
            return
        view = _RevisionView(self._rollouts, state, decision, borrowed)
        for start in decision.starts:
            if start.node_class.revision == rollout.target:
                view.check_start(self._rollouts.nodes[start.node], now_ms)
        if update is None or domain_rollout.domain != lead or rollout.is_stable or rollout.skips_waves:
            return
        before = read_rollout_record(state, domain_rollout, lead)
        open_count = max(1, before.released_waves if before.target == rollout.target else 0)
        has_passed_first_wave = update.record.released_waves > open_count == 1
        # A revision that no node can test becomes stable once every node holds it.
        if has_passed_first_wave or (update.should_promote and count_nodes(update.record.waves, "succeeded")):
            view.check_tested()
        if update.should_promote:
            view.check_passed(len(waves) + 1, self._list_steady_nodes(view, lead), now_ms)
        elif update.record.released_waves > open_count:
            passed_count = update.record.released_waves - 1
            view.check_passed(passed_count, self._list_steady_nodes(view, lead), now_ms)

    def _list_steady_nodes(self, view: _RevisionView, lead: str) -> list[Node]:
        """Returns the nodes of a lead domain that every report on the revision describes as they are now."""
        if self._rollouts.has_recent_faults or self._changed_policies - {view.policy}:
            return []
        owner, sites = view.policy.owner, list_known_sites(view.state)
        partitioned = self._partitioned if lead == owner else self._partitioned - {lead}
        return [
            node
            for node in self._rollouts.nodes.values()
            if node.name in self._unchanged_nodes
            and partitioned.isdisjoint(path := view.find_path(node))
            and find_lead(owner, path, sites) == lead
            and not any(is_hidden_by_collision(view.state, domain) for domain in path)
        ]


class _RevisionView:
    """The nodes of a policy's target revision, as one controller knows them."""

    def __init__(
        self, rollouts: Rollouts, state: FederationState, decision: RolloutDecision, borrowed: Collection[str]
    ) -> None:
        self._rollouts, self.state, self._borrowed = rollouts, state, borrowed
        self._rollout = rollout = decision.rollout
        self.policy = Policy(rollout.domain_rollout.owner, rollout.domain_rollout.id)
        self._edit = rollouts.edits[self.policy][rollout.target]
        self._waves = [*rollout.strategy.waves, rollout_pb2.RolloutWave()]
        assert rollout.history is not None
        self._change = rollouts.find_change(rollout.history)
        self._assignments: dict[str, Assignments] = {}

    def find_path(self, node: Node) -> tuple[str, ...]:
        """Returns the domains from the root down to a node's own, or nothing if the node is unknown."""
        if (node_at := find_node(self.state, node.subject)) is None:
            return ()
        return self.state.authority.get_path(node_at.placement.domain) or ()

    def check_tested(self) -> None:
        """Checks that some node has really soaked the whole change."""
        require(
            any(map(self._has_tested, self._rollouts.nodes.values())),
            "I37",
            f"{self.policy.name} {self._rollout.target} passes a wave, but no node has run the whole change",
        )

    def check_passed(self, wave_count: int, steady_nodes: Iterable[Node], now_ms: int) -> None:
        """Checks that each of the first `wave_count` waves has soaked enough nodes, or has no waiting node."""
        for node in steady_nodes:
            path = self.find_path(node)
            if self.policy.owner not in path or node.name in self._borrowed:
                continue
            assigned = self._read(node, path[-1])
            wave = self._find_wave(node, assigned)
            require(
                wave >= wave_count
                or self._has_evidence(wave, self._rollouts.nodes.values())
                or not is_restricted(self.state, path, node.subject, now_ms + MAX_SKEW_MS)
                or not self._needs_update(node, assigned),
                "I37",
                f"{self.policy.name} passes wave {wave + 1}, in which {node.name} is waiting",
            )

    def check_start(self, node: Node, now_ms: int) -> None:
        """Checks that an update overtakes no earlier wave of its domain. I29: it respects freezes and windows."""
        domain, name = self._rollout.domain_rollout.domain, self.policy.name
        path, assigned = self.find_path(node), self._read(node, domain)
        if path[-1:] == (domain,) and self._rollouts.gets_part_of_change(self.policy, assigned):
            self._edit.moved.add(node.name)
        if path[-1:] != (domain,) or not self._needs_update(node, assigned):
            return
        require(
            not is_restricted(self.state, path, node.subject, now_ms),
            "I29",
            f"{node.name} gets {name} during a freeze or outside its window",
        )
        is_repair = (find_step(assigned.record, name) or Step()).state in BROKEN_PHASES
        is_repair |= self._rollouts.groups.is_failed_member(self.state, domain, node)
        if is_repair or self._rollout.skips_waves or node.name in self._borrowed:
            return
        own_wave = self._find_wave(node, assigned)
        peers = [node for node in self._rollouts.nodes.values() if self.find_path(node) == path]
        for peer in peers:
            other = self._read(peer, domain)
            if (wave := self._find_wave(peer, other)) >= own_wave:
                continue
            has_evidence = self._has_evidence(wave, peers)
            if self._is_updating(other):
                may_overtake = has_evidence and self._waves[wave].min_succeeded > 0
            else:
                may_overtake = has_evidence or not self._needs_update(peer, other)
            require(
                may_overtake or peer.name in self._borrowed,
                "I37",
                f"{node.name} gets {name} in wave {own_wave + 1}, before {peer.name} in wave {wave + 1}",
            )

    def _has_evidence(self, wave: int, nodes: Iterable[Node]) -> bool:
        """Returns whether enough of the given nodes have really soaked the whole change in a wave."""
        edit = self._edit
        # Until all domains have reported, a node that has moved can be counted in each of them.
        soaked_count = sum(
            1 + node.moves
            for node in nodes
            if self._has_tested(node)
            and (
                wave == find_wave(self.policy.name, self._waves, node.name, edit.tags[node.name], is_partial=False)
                or (wave == 0 and node.name in self._borrowed)
            )
        )
        return soaked_count >= max(1, self._waves[wave].min_succeeded)

    def _has_tested(self, node: Node) -> bool:
        """Returns whether a node ran the whole change when it soaked a step of the revision."""
        steps = self._edit.steps - self._edit.partial_steps
        changes = self._edit.tested_changes if self._rollout.site else {}
        return any(
            any(map(changes.get((node.name, step), self._change).is_contained_in, specs))
            for step, specs in node.soaked.items()
            if (node.name, step) in steps
        )

    def _needs_update(self, node: Node, assigned: AssignedNode) -> bool:
        """Returns whether a node is connected and in service, and the revision changes it, except by a rollback."""
        rollouts, name = self._rollouts, self.policy.name
        link = LINK_STATE.read(self.state, assigned.domain, node.subject)
        is_live = link is not None and link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE
        if not (is_live and assigned.report.actual.components) or assigned.blocker:
            return False
        if find_service_stop(self.state, assigned.domain, node.subject):
            return False
        pinned = assigned.assignments.revision(name, assigned.pinned_revision(name))
        if pinned is not None and rollouts.may_be_aborted(name, pinned.id) and self._rollout.is_stable:
            return False
        if pinned is not None and assigned.assignments.histories[name].is_ahead_of_target(pinned):
            return False
        declaration = rollouts.declaration(self.state, assigned.domain, node)
        specs = rollouts.specs(rollouts.pins(assigned))
        before = declaration.merge(specs)
        for component, wanted in declaration.merge(specs | {self.policy: self._edit.spec}).items():
            reported = assigned.report.get_component_state(component)
            running = values_of(reported.version, reported.configuration, reported.updater)
            is_new = VERSION in wanted and wanted not in (before.get(component), running)
            if is_new and not crosses_irreversible_reason(running, wanted):
                return True
        return False

    def _is_updating(self, assigned: AssignedNode) -> bool:
        name, target = self.policy.name, self._rollout.target
        step = find_step(assigned.record, name) or Step()
        return step.revision == target == assigned.pinned_revision(name) and step.state in (
            StepPhase.UPDATING.value,
            StepPhase.SOAKING.value,
        )

    def _find_wave(self, node: Node, assigned: AssignedNode) -> int:
        """Returns a node's wave. An update that has started in the last wave stays there."""
        is_partial = self._rollouts.gets_part_of_change(self.policy, assigned) or (
            node.name in self._edit.moved and self._is_updating(assigned)
        )
        return find_wave(self.policy.name, self._waves, node.name, assigned.declaration.tags, is_partial=is_partial)

    def _read(self, node: Node, domain: str) -> AssignedNode:
        if domain not in self._assignments:
            self._assignments[domain] = Assignments(self.state, domain)
        return self._assignments[domain].read_node(node.subject)
