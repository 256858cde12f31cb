"""The rollouts of one fleet: what happens when."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from controller.fleet.twin.node import find_node
from federation.state.applied import Applied
from souverix.v1 import rollout_pb2
from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.checks import Checks
from tests.simulation.rollouts.leaders import Leader
from tests.simulation.rollouts.model import Model, Rollout
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.people import People
from tests.simulation.world import InvariantViolated, World

if TYPE_CHECKING:
    from tests.simulation.fleet import Fleet
    from tests.simulation.replica import Replica

#: Share of fleets with rollouts. Such a fleet takes several times as long as another one.
SHARE = 0.12

#: Larger fleets have none. Each domain writes a record of each rollout, so they would take most of the time.
MAX_CONTROLLERS = 7

#: Share of first rollouts with a wave of canaries, and of fleets that correct drift.
WITH_CANARY = 0.4
CORRECTING = 0.5

#: Nodes at the start.
NODES = (3, 5)

#: How often the leaders may find more to do when they look again at a fleet that has come to rest.
MAX_POLLS = 8


class Terms(NamedTuple):
    """Whether a fleet has rollouts, and the terms of the first one."""

    is_on: bool
    budget: int
    has_canary: bool


def draw_terms(world: World, controllers: int) -> Terms:
    """Returns the terms of a fleet with some controllers."""
    is_on = world.happens(SHARE) and controllers <= MAX_CONTROLLERS
    return Terms(is_on, world.between(1, 4), world.happens(WITH_CANARY))


class Rollouts:
    """The rollouts of one fleet, with its nodes. `come_to_rest` runs the fleet until it is quiet."""

    def __init__(self, fleet: Fleet, come_to_rest: Callable[[], None]) -> None:
        self.fleet, self._world, self._come_to_rest = fleet, fleet.world, come_to_rest
        self.model = Model()
        #: By subject.
        self.nodes: dict[str, Node] = {}
        self.leaders: dict[Replica, Leader] = {}
        self.checks = Checks(self)
        #: False: all releases work, and all commands.
        self.has_flaws = True
        #: True: all faults have ended, and all controllers know what happened.
        self.is_calm = False
        self._people = People(self)
        self._last: Rollout | None = None

    def plan(self, last_ms: int) -> None:
        """Plans what people do while there are faults."""
        world, people, terms = self._world, self._people, self.fleet.rollout_terms
        if world.happens(CORRECTING):
            world.after(200, people.correct_drift)
        for _ in range(world.between(*NODES)):
            world.after(world.between(300, 400), people.add_node)
        world.after(world.between(300, 900), people.edit_policy)
        world.after(world.between(600, 1500), people.roll_out, terms.budget, terms.has_canary)
        world.after(world.between(600, last_ms), people.roll_out)
        self._plan_steps(world.between(2, 6), 800, last_ms)

    def perform(self, replica: Replica, applied: Applied | None) -> None:
        """Does what is due after a commit, or after an election."""
        if applied is None:
            self.leaders[replica] = Leader(self, replica)
        else:
            self.leaders[replica].note(applied)

    def tick(self) -> None:
        """Time has passed."""
        for leader in self._leaders():
            leader.look_at_links()

    def call(self, node: Node) -> None:
        """A node calls its controller."""
        replica = self.fleet.controller_of_domain[node.domain].leader
        if replica in self.leaders and node.subject in self.nodes:
            self.leaders[replica].hear(node)

    def redirect(self, node: Node, domain: str) -> None:
        """A node hears that it lives in another domain."""
        self._world.trace(f"{node.name} goes from {node.domain} to {domain}")
        node.domain = domain
        self.call(node)

    def path_of(self, domain: str) -> list[str]:
        """Returns the domains from the root down to one."""
        parent = self.fleet.controller_of_domain[domain].parent_domain
        return [*(self.path_of(parent) if parent else ()), domain]

    def finish(self) -> None:
        """Checks a fleet after its faults. People go on, then mend all nodes and retry. Raises `InvariantViolated`."""
        self._rest().check()
        self.is_calm = True
        self._plan_steps(self._world.between(1, 3), 0, 1500)
        self._rest().check()
        self._world.trace("all nodes are mended")
        self.has_flaws = False
        for node in self.nodes.values():
            node.mend()
        for rollout in self._rest().unfinished():
            self._people.order(rollout, rollout_pb2.ROLLOUT_ACTION_RETRY)
        at_rest = self._rest()
        if paused := at_rest.paused_for_nothing():
            for rollout in paused:
                self._people.order(rollout, rollout_pb2.ROLLOUT_ACTION_RESUME)
            at_rest = self._rest()
        at_rest.check()
        at_rest.check_finished()
        self.fleet.history.figures.rollouts += len(self.model.rollouts)

    def begin_last(self) -> None:
        """A person creates one more rollout, and does nothing after that."""
        self.is_calm = False
        self._last = self._people.roll_out_everywhere()

    def check_last(self) -> None:
        """Checks that the last rollout has ended without the retired domains. Raises `InvariantViolated`."""
        assert self._last is not None
        self._rest().check_reached(self._last)

    def _plan_steps(self, count: int, first_ms: int, last_ms: int) -> None:
        people = self._people
        weights = {
            people.roll_out: 1,
            people.undo: 3,
            people.edit_rollout: 2,
            people.steer: 3,
            people.edit_policy: 2,
            people.edit_node: 2,
            people.move_node: 3,
            people.unplug_node: 3,
            people.add_node: 1,
        }
        for step in self._world.chance.choices(list(weights), list(weights.values()), k=count):
            self._world.after(self._world.between(first_ms, last_ms), step)

    def _rest(self) -> AtRest:
        """Runs the fleet until the leaders find nothing more to write."""
        self._world.renew_events()
        logs = [each.log for each in self.fleet.controllers]
        for _ in range(MAX_POLLS):
            self._come_to_rest()
            commits = sum(len(log.commits) for log in logs)
            self._find_lost_nodes()
            for leader in self._leaders():
                leader.poll()
            self._world.drain()
            if commits == sum(len(log.commits) for log in logs):
                return AtRest(self)
        raise InvariantViolated("I19", "the leaders do not stop writing")

    def _find_lost_nodes(self) -> None:
        """A node may have followed a move that a restore has dropped. A person tells it where it lives."""
        assert self.fleet.root.leader is not None
        for node in self.nodes.values() if self.fleet.history.figures.restores else ():
            node_at = find_node(self.fleet.root.leader.state, node.subject)
            if node_at is not None and node.is_present and node_at.home.domain != node.domain:
                self.redirect(node, node_at.home.domain)

    def _leaders(self) -> list[Leader]:
        return [self.leaders[e.leader] for e in self.fleet.controllers if e.leader in self.leaders]
