"""A history in which a controller loses finished releases or a node's override, and cannot recover them for a while.

The controller is restored, rebuilt, or rolled back to a snapshot. Its nodes must keep what they run (I43), until the
lost writes return or an administrator lifts the hold.
"""

from collections.abc import Callable
from functools import partial

from controller.fleet.assignment.assigned import Assignments
from tests.simulation.attention import follow_attention_items, rebuild
from tests.simulation.backups import Backup
from tests.simulation.bundles import export_bundle, import_bundle
from tests.simulation.fleet import leader_of
from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import ROOT, Policy
from tests.simulation.rollouts.users import strategy
from tests.simulation.world import require

POLICY, TAG = Policy(ROOT, "archive"), "archive"

#: The values of the releases and of the override, which no other part of a history uses. The backup has the first one.
FIRST_RELEASE, LATER_RELEASES, OVERRIDE = 10, (11, 12), 13


class Restores:
    """Runs the history on a fleet that is at rest and has finished its rollouts. Raises `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._users, self._fleet = rollouts, rollouts.users, rollouts.fleet
        self._world, self._pick = self._fleet.world, self._fleet.world.rng.choice
        self._controller = self._pick(self._fleet.members)

    def run(self) -> None:
        """Runs the history. Afterwards the fleet is connected, but nodes may be held and rollouts may be stopped."""
        rollouts, users, fleet, world = self._rollouts, self._users, self._fleet, self._world
        node = users.add_node(self._controller.domain, TAG)
        users.add_node(self._pick(fleet.members).domain, TAG)
        users.strategies[POLICY.name] = strategy(budget=2)
        self._release(FIRST_RELEASE, "version", "shard")
        backup = fleet.backups.take(self._controller)
        for value in LATER_RELEASES[: world.between(1, 2)]:
            self._release(value, *self._pick((["version"], ["shard"], ["version", "shard"])))
        AtRest(rollouts).check_finished()

        for controller in fleet.children:
            if self._controller.number in (controller.number, controller.parent):
                rollouts.partition(controller.domain)
        if has_override := world.happens(0.5):
            users.override(node, {"db.shard": OVERRIDE})
            rollouts.settle()
        rollouts.has_recent_faults = True
        restore = partial(self._restore, backup)
        losses: list[Callable[[], None]] = [restore, restore, restore, partial(self._roll_back, backup)]
        self._pick(losses if self._controller is fleet.root else [*losses, self._rebuild])()
        rollouts.heal()
        follow_attention_items(fleet, rollouts.settle)
        # Only the override can be lost for good.
        for other in rollouts.nodes.values():
            assigned = Assignments(rollouts.replica(other.domain).state, other.domain).read_node(other.subject)
            require(not assigned.rendered.held or (has_override and other is node), "I44", f"{other.name} stays held")

    def _release(self, value: int, *keys: str) -> None:
        changes = {f"db.{key}": value for key in keys}
        self._users.edit(POLICY, changes, tag=TAG, priority=3, staged=self._world.happens(0.7))
        self._rollouts.advance()
        self._users.control(POLICY, "approve")
        self._rollouts.settle()

    def _restore(self, backup: Backup) -> None:
        """Restores the controller during its partition. Sometimes holds are lifted, or a full bundle arrives."""
        rollouts, controller = self._rollouts, self._controller
        self._fleet.backups.restore(controller, backup, is_announced=True)
        rollouts.settle()
        if rollouts.lift_holds(probability=0.3):
            rollouts.settle()
        if controller.parent_domain and self._world.happens(0.5):
            self._world.trace(f"{controller.domain} imports a full bundle")
            bundle = export_bundle(rollouts.replica(controller.parent_domain), controller, {})
            import_bundle(leader_of(controller), bundle)
            rollouts.settle()

    def _roll_back(self, backup: Backup) -> None:
        """Rolls the controller's disk back. A peer reveals that before any node connects."""
        rollouts = self._rollouts
        for node in (nodes := [e for e in rollouts.nodes.values() if e.domain == self._controller.domain]):
            node.set_online(False)
        self._world.trace(f"rollback of {self._controller.name}, which will be detected")
        self._fleet.backups.replace_disk(self._controller, backup)
        self._fleet.history.figures.restores += 1
        rollouts.heal()
        rollouts.settle()
        for node in nodes:
            node.set_online(True)

    def _rebuild(self) -> None:
        """Replaces the controller with an empty one."""
        fleet, controller = self._fleet, self._controller
        self._rollouts.heal()
        self._world.trace(f"{controller.name} is rebuilt")
        parent = self._rollouts.replica(controller.parent_domain)
        master = fleet.by_name[parent.state.authority.records[controller.parent_domain].master_of_record]
        leader_of(master).submit(partial(rebuild, child=controller), lambda *_: None)
