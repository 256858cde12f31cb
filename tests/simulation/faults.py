"""Fault injection for a fleet. All faults are healed before the invariants are checked."""

from tests.simulation.fleet import Controller, Fleet
from tests.simulation.network import DOWN, UP
from tests.simulation.replica import Replica

#: The TTL of a leader's lease.
LEASE_MS = 400

#: The skew of a faulty clock: ten days ahead.
FAR_FUTURE_MS = 864_000_000


class Faults:
    """Injects and heals faults."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world

    def inject_random_fault(self) -> None:
        """Injects one random fault."""
        chosen = self._world.rng.random()
        if chosen < 0.15:
            self.cut()
        elif chosen < 0.55:
            self.partition()
        elif chosen < 0.7:
            self.crash()
        elif chosen < 0.85:
            self.pause()
        else:
            self.skew_clock()

    def fill_log(self) -> None:
        """Makes a controller's log temporarily full."""
        controller: Controller = self._world.rng.choice(
            [*self._fleet.contested, self._world.rng.choice(self._fleet.controllers)]
        )
        self._world.trace(f"the log of {controller.name} is full")
        self._fleet.history.figures.full_logs += 1
        controller.log.is_full = True
        self._world.after(self._world.between(50, 1500), self._free_log_space, controller)

    def _free_log_space(self, controller: Controller) -> None:
        controller.log.is_full = False

    def heal(self) -> None:
        """Ends all faults. Clocks still differ by up to a second."""
        fleet = self._fleet
        fleet.healed = True
        for child in fleet.network.links:
            fleet.network.clear(child)
        for controller in fleet.controllers:
            controller.frozen_at_ms = None
            controller.log.is_full = False
            controller.skew_ms = max(-500, min(500, controller.skew_ms))
            for replica in controller.replicas:
                if replica.paused:
                    replica.resume()
                if not replica.alive:
                    replica.restart()
            controller.elect()
            controller.dial_soon()

    def _link(self) -> int:
        """Picks a link, usually between two writers of the same domain."""
        if self._world.happens(0.7):
            controller: Controller = self._world.rng.choice(self._fleet.contested)
            path = self._fleet.network.path(controller.number, 0)
            return self._world.rng.choice(path)
        return self._world.between(1, len(self._fleet.controllers) - 1)

    def cut(self) -> None:
        """Drops a link's connections."""
        child = self._link()
        cut = self._fleet.network.cut(child, silently=self._world.happens(0.3))
        self._fleet.history.figures.partitions += cut
        self._world.trace(f"the link of c{child} is cut")

    def partition(self) -> None:
        """Blocks a link for a while, in one direction or both."""
        self._fleet.history.faults.add("partition")
        world = self._world
        child = self._link()
        directions = world.rng.choice(([UP, DOWN], [UP, DOWN], [UP], [DOWN]))
        self._fleet.network.block(child, directions)
        self._fleet.history.figures.partitions += 1
        world.trace(f"the link of c{child} is partitioned, directions {directions}")
        if world.happens(0.7):
            self._fleet.network.cut(child, silently=world.happens(0.3))
        world.after(world.between(300, 3500), self._fleet.network.clear, child)

    def crash(self, controller: Controller | None = None) -> None:
        replica = controller.leader if controller is not None else self._any_leader()
        if replica is None:
            return
        self._fleet.history.figures.crashes += 1
        self._fleet.history.faults.add("crash")
        replica.crash()
        controller = replica.controller
        self._world.after(LEASE_MS, controller.elect)
        self._world.after(self._world.between(50, 1500), replica.come_online)

    def pause(self) -> None:
        """Pauses a leader for a while."""
        replica = self._any_leader()
        if replica is None or replica.paused:
            return
        self._fleet.history.faults.add("pause")
        replica.pause()
        self._world.after(LEASE_MS, replica.controller.elect)
        self._world.after(self._world.between(50, 1500), self._wake, replica)

    def _wake(self, replica: Replica) -> None:
        if replica.paused:
            replica.resume()

    def _any_leader(self) -> Replica | None:
        return self._world.rng.choice(self._fleet.controllers).leader

    def skew_clock(self) -> None:
        """Skews, freezes or advances a controller's clock."""
        self._fleet.history.faults.add("clock")
        world = self._world
        controller: Controller = world.rng.choice(self._fleet.controllers)
        how = world.rng.random()
        if how < 0.3:
            controller.skew_ms += world.between(-3000, 3000)
        elif how < 0.6:
            controller.frozen_at_ms = controller.wall_ms()
            world.after(world.between(100, 2000), self._thaw, controller)
        else:
            self._jump_ahead(controller)
        world.trace(f"the clock of {controller.name} shows {controller.wall_ms()}")

    def _jump_ahead(self, controller: Controller) -> None:
        """Sets the clock far ahead for a while. Sometimes a process starts or ends meanwhile."""
        controller.skew_ms += FAR_FUTURE_MS
        self._world.after(self._world.between(100, 2000), self._correct_clock, controller)
        if self._world.happens(0.3):
            self._world.after(self._world.between(0, 1000), self.crash, controller)

    def _thaw(self, controller: Controller) -> None:
        controller.frozen_at_ms = None

    def _correct_clock(self, controller: Controller) -> None:
        controller.skew_ms = self._world.between(-300, 300)
