"""Adds nodes, users and rollout engines to a simulated fleet."""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.restore_holds import read_restore_hold
from controller.fleet.assignment.restore_review import find_last_hold_hlc, lift_hold
from controller.fleet.revisions.decisions import parse_generation
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.state_view import StateView, find_node_placement, get_authority_table
from controller.fleet.twin.drift import NodeDrift
from controller.nodelink.stray_agents import find_stray_agent
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.v1 import policy_pb2
from tests.simulation.bundles import export_missing, import_bundle
from tests.simulation.fleet import TICK_MS, Fleet
from tests.simulation.replica import Replica
from tests.simulation.rollouts.budgets import Budgets
from tests.simulation.rollouts.causes import NodeCauses
from tests.simulation.rollouts.checks import Checks
from tests.simulation.rollouts.groups import Groups
from tests.simulation.rollouts.holds import check_hold
from tests.simulation.rollouts.kept_changes import KeptChanges
from tests.simulation.rollouts.leaders import Leader
from tests.simulation.rollouts.model import ROOT, Change, Declaration, Edit, Policy, Spec
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.restrictions import Restrictions
from tests.simulation.rollouts.users import Users
from tests.simulation.rollouts.waves import Waves
from tests.simulation.world import InvariantViolated

#: The number of ticks within which a fleet must come to rest.
MAX_TICKS = 600

#: A fleet is at rest once it has made no commit for this long. That outlasts the timeouts and the polls of its leaders.
QUIET_MS = 61_000

#: How long before a window opens or a freeze ends the clocks stop skipping. Controllers must wake up by themselves.
LEAD_MS = 2_000


class Twin(NamedTuple):
    """A node, and what the root knows about it."""

    node: Node
    declaration: Declaration
    drift: NodeDrift
    pins: dict[Policy, str]


class Rollouts:
    """The nodes and policies of one fleet. Creating an instance attaches it to the fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self._world = fleet, fleet.world
        fleet.rollouts = self
        self.nodes: dict[str, Node] = {}
        #: Every revision that a user has drafted, by policy and revision ID.
        self.edits: dict[Policy, dict[str, Edit]] = {}
        self.leaders: dict[Replica, Leader] = {}
        #: How often the engines have reconciled each policy or job.
        self.decisions = Counter[str]()
        #: The domains whose controllers cannot connect to their parents.
        self.partitioned: set[str] = set()
        self.command_failure_rate = 0.0
        #: When the fleet was last checked at rest, and whether it can have had faults other than partitions since.
        self.last_rest_ms, self.has_recent_faults = 0, True
        self.checks, self.budgets, self.users = Checks(self), Budgets(self), Users(self)
        self.waves, self.groups, self.causes = Waves(self), Groups(self), NodeCauses(self)
        self.kept_changes, self.restrictions = KeptChanges(self), Restrictions(self)
        #: When the windows that users have declared open, and when their freezes end.
        self.restriction_ends_ms: set[int] = set()
        self._timers = 0

    @property
    def may_have_lost_writes(self) -> bool:
        """Whether a restore or a revocation may have removed committed events."""
        return self.fleet.history.figures.restores > 0 or self.has_revocations

    @property
    def has_revocations(self) -> bool:
        """Whether a controller has been revoked."""
        # A controller can crash before it acknowledges a revocation, so the figures may not include it.
        return any(key.aspect == "stream_revoked" for key in self.fleet.history.by_key)

    def replica(self, domain: str = ROOT) -> Replica:
        """Returns the leader of a domain's controller, which must have one."""
        leader = self.fleet.controller_of_domain[domain].leader
        assert leader is not None
        return leader

    def declaration(self, state_view: StateView, domain: str, node: Node) -> Declaration:
        """Returns a node's path, tags and override."""
        return Declaration.read(state_view, get_authority_table(state_view).get_path(domain) or (domain,), node.subject)

    def pins(self, node: AssignedNode) -> dict[Policy, str]:
        """Returns the ID of each revision that a node holds."""
        known = (policy for policy in self.edits if policy.name in node.assignments.histories)
        return {policy: pin for policy in known if (pin := node.pinned_revision(policy.name))}

    def specs(self, revisions: dict[Policy, str]) -> dict[Policy, policy_pb2.PolicySpec | None]:
        """Returns the specs that users wrote for the given revisions."""
        return {policy: self.edits[policy][revision].spec for policy, revision in revisions.items()}

    def find_change(self, history: PolicyHistory) -> Change:
        """Returns the change that a rollout must test. It is empty if the waves have passed or are skipped."""
        policy, target, stable = Policy(history.owner, history.policy), history.target, history.stable
        if target is None or target.has_passed_waves or (target.skips_waves and not history.site):
            return Change(policy, None, None)
        edits = self.edits[policy]
        return Change(
            policy, edits[stable.id].spec if stable and stable.has_passed_waves else None, edits[target.id].spec
        )

    def gets_part_of_change(self, policy: Policy, assigned: AssignedNode) -> bool:
        """Returns whether a node would get only part of the change of a policy's rollout."""
        node = self.nodes[assigned.subject.partition("/")[2]]
        change = self.find_change(assigned.assignments.histories[policy.name])
        # A revision that was lost in a restore is merged as if the policy did not exist.
        pins = {p: pin for p, pin in self.pins(assigned).items() if assigned.assignments.revision(p.name, pin)}
        return self.declaration(assigned.state_view, assigned.domain, node).gets_part_of(change, self.specs(pins))

    def find_unbudgeted_values(self, state: FederationState, domain: str, node: Node, step: str) -> Spec:
        """Returns the values that a node would receive without the step with the ID `step`, and so without a slot.

        These are its override, and its unstaged revisions that outrank every revision of the step's policy.
        """
        declaration = self.declaration(state, domain, node)
        step_ranks = [
            declaration.rank(policy, edit.spec)
            for policy, edits in self.edits.items()
            if step.startswith(f"{policy.name}/") and policy.owner in declaration.path
            for edit in edits.values()
            if edit.spec is not None
        ]
        if not step_ranks:
            return declaration.override
        specs = self.specs(self.pins(Assignments(state, domain).read_node(node.subject)))
        return declaration.merge(
            {
                policy: spec
                for policy, spec in specs.items()
                if spec is not None and not spec.HasField("strategy")
                if declaration.rank(policy, spec) > max(step_ranks)
            }
        )

    def note_abort(self, policy: Policy, revision: str, description: str) -> None:
        """Records that a user or the failure limit has aborted a revision."""
        self.causes.note_rollback(policy.name, description)
        self.kept_changes.note_abort(policy.name)
        self.edits[policy][revision].was_aborted = True

    def may_be_aborted(self, policy: str, revision: str) -> bool:
        """Returns whether an abort can apply to a revision of the policy with a resource name."""
        own, edits = next(((other, edits) for other, edits in self.edits.items() if other.name == policy), (None, {}))
        if own is None or revision not in edits:
            return False
        # An abort extends to the earlier edits since an undo.
        earlier = [other for other in edits if parse_generation(other) < parse_generation(revision)]
        return edits[revision].may_be_aborted or (
            any(edit.may_be_aborted for other, edit in edits.items() if other not in earlier)
            and any(self.checks.undoes(own, undo, undone) for undo in earlier for undone in earlier)
        )

    # Events.

    def note(self, replica: Replica, applied: AppliedCommit | None) -> None:
        """Handles a leader's commit, or its election if `applied` is None."""
        if applied is not None:
            (leader := self.leaders[replica]).note(applied)
            if leader.is_blocked == bool(replica.proposal().signing_blocked):
                return
            leader.loop.close()
        self.leaders[replica] = Leader(self, replica)

    def tick(self) -> None:
        """Lets the leaders check their timers and links, and an operator look for stray agents."""
        for node in self.nodes.values():
            self.rejoin_if_stray(node)
        for leader in self._current_leaders():
            leader.tick()

    def notify_controller(self, node: Node) -> None:
        """Tells a node's controller that the node has a new report, or has connected or disconnected."""
        replica = self.fleet.controller_of_domain[node.domain].leader
        if replica in self.leaders:
            self.leaders[replica].sessions.queue.add(node)

    def rejoin_if_stray(self, node: Node) -> None:
        """Follows a `stray-agent` attention item: joins the agent to its node's controller, once that lists it."""
        controllers = self.fleet.controller_of_domain
        called, root = controllers[node.domain].leader, self.fleet.root.leader
        if not (node.is_online and called and (item := find_stray_agent(called.state, node.name))):
            return
        at_root = find_node_placement(root.state, node.subject) if root else None
        for domain in filter(None, (item.domain, at_root.domain if at_root else "")):
            target = controllers[domain].leader
            if target and not find_stray_agent(target.state, node.name):
                self._join(node, domain)
                return

    def _join(self, node: Node, domain: str) -> None:
        self._world.trace(f"{node.name} leaves {node.domain} and joins {domain}")
        self.notify_controller(node)
        node.domain = domain
        node.connection += 1
        self.notify_controller(node)

    def lift_holds(self, probability: float = 1.0) -> bool:
        """Checks the holds of a settled fleet, and lifts each with a probability. Returns whether it lifted any."""
        has_lifted = False
        for node in self.nodes.values():
            replica = self.fleet.controller_of_domain[node.domain].leader
            if not (replica and read_restore_hold(replica.state, node.domain, node.subject)):
                continue
            check_hold(self, replica, node)
            if self._world.happens(probability):
                self._world.trace(f"an administrator lifts the hold of {node.name}")
                self.causes.note_reassignment(node, "the lifted hold")
                self.kept_changes.allow_rollback(node)
                replica.submit(partial(_lift_hold, domain=node.domain, subject=node.subject), lambda *_: None)
                has_lifted = True
        return has_lifted

    # Links.

    def partition(self, domain: str) -> None:
        """Disconnects a domain's controller from its parent until `heal`."""
        self._world.trace(f"{domain} is partitioned")
        self.partitioned.add(domain)
        self.waves.note_partition(domain)
        self.fleet.network.cut(self.fleet.controller_of_domain[domain].number, silently=False)

    def heal(self) -> None:
        """Ends all partitions."""
        self._world.trace("the partitions end")
        self.partitioned.clear()

    def exchange_bundles(self) -> None:
        """Carries a bundle in each direction across every partition."""
        for domain in sorted(self.partitioned):
            self._world.trace(f"{domain} exchanges bundles")
            child = self.replica(domain)
            parent = self.replica(child.controller.parent_domain)
            import_bundle(child, export_missing(parent, child))
            import_bundle(parent, export_missing(child, parent))

    # Time.

    def after(self, delay_ms: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedules an action. The fleet is not at rest until it has run."""

        def fire() -> None:
            self._timers -= 1
            action(*arguments)

        self._timers += 1
        self._world.after(delay_ms, fire)

    def advance(self, ticks: int = 1) -> None:
        """Runs the fleet for some ticks."""
        for _ in range(ticks):
            self.fleet.tick()
            self._world.run_until(self._world.now_ms + TICK_MS)

    def settle(self) -> None:
        """Runs the fleet until nothing is left to do. Raises `InvariantViolated` if that never happens."""
        world, quiet_since_ms = self._world, self._world.wall_ms
        world.renew_events()
        for _ in range(MAX_TICKS):
            was_idle, commits = self._is_idle(), self._count_commits()
            self.advance()
            if commits != self._count_commits():
                quiet_since_ms = world.wall_ms
            elif was_idle and self._is_idle():
                timers_s = (leader.loop.find_next_timer_s() - leader.loop.time() for leader in self._current_leaders())
                delay_ms = min(min(timers_s, default=math.inf) * 1000, quiet_since_ms + QUIET_MS - world.wall_ms)
                if world.wall_ms >= quiet_since_ms + QUIET_MS:
                    world.trace("the rollouts are at rest")
                    self.waves.note_rest()
                    return
                world.idle_ms += max(0, math.ceil(delay_ms))
        raise InvariantViolated("I19", "the rollouts never come to rest")

    def outlast_restrictions(self) -> None:
        """Lets each window open and each freeze end in turn. All clocks skip the time in which the fleet is at rest."""
        world = self._world
        while self.restriction_ends_ms:
            self.settle()
            self.restriction_ends_ms.remove(end_ms := min(self.restriction_ends_ms))
            world.idle_ms += max(0, end_ms - LEAD_MS - world.wall_ms)
            world.trace(f"the restrictions until {end_ms} are about to end")
            self.advance(2 * LEAD_MS // TICK_MS)

    def _is_idle(self) -> bool:
        fleet = self.fleet
        if self._timers or any(e.leader is None or e.leader.is_busy for e in fleet.controllers):
            return False
        return all(leader.is_idle for leader in self._current_leaders()) and all(
            not child.is_linked
            if child.domain in self.partitioned
            else child.is_linked and all(end.session.is_in_sync for end in child.level_ends())
            for child in fleet.children
        )

    def _count_commits(self) -> int:
        return sum(len(controller.log.commits) for controller in self.fleet.controllers)

    def _current_leaders(self) -> list[Leader]:
        return [self.leaders[e.leader] for e in self.fleet.controllers if e.leader in self.leaders]


def _lift_hold(proposal: Proposal, domain: str, subject: str) -> None:
    """Lifts the hold that this controller knows, as a command that it issues would."""
    lift_hold(proposal, domain, subject, find_last_hold_hlc(proposal, domain, [subject.removeprefix("nodes/")]))
