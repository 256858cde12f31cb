"""A second restore can lose a write that was durable at the region. The checks allow this only if the loss is
reported.
"""

import pytest

from federation.state.dropped_events import DroppedEvents
from tests.simulation import invariants
from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.network import DOWN, UP
from tests.simulation.run import quiesce
from tests.simulation.world import InvariantViolated, World

#: The time that connected controllers need to get in sync, even over slow links.
STEP_MS = 4_000


def restore_twice(*, holds_its_write: bool = False) -> Fleet:
    """Restores a region and its zone, lets the zone write, and restores the zone to a later backup."""
    world = World(seed=1)
    fleet = Fleet(world, parents=(0, 0, 1))
    backups = fleet.backups
    clients, (_, region, zone) = Clients(fleet), fleet.controllers

    def wait() -> None:
        world.run_until(world.now_ms + STEP_MS)

    def write() -> None:
        clients.report(zone)
        wait()

    def cut(child: Controller) -> None:
        fleet.network.block(child.number, (UP, DOWN))
        fleet.network.cut(child.number, silently=False)

    fleet.start()
    wait()
    write()
    monday = [(controller, backups.take(controller)) for controller in (region, zone)]
    write()
    tuesday = backups.take(zone)
    cut(region)
    for controller, backup in monday:
        backups.restore(controller, backup)
    wait()
    write()
    cut(zone)
    if not holds_its_write:
        backups.restore(zone, tuesday)
    fleet.network.clear(region.number)
    wait()
    Faults(fleet).heal()
    quiesce(world, fleet)
    invariants.check(fleet)
    return fleet


def reported_at_root(fleet: Fleet) -> list[tuple[str, str]]:
    """Returns the events that the root knows as dropped."""
    assert fleet.root.leader is not None
    [record] = [
        siblings[0].body() for key, siblings in fleet.root.leader.state.table.items() if key.aspect == "dropped_events"
    ]
    return [(event.subject, event.aspect) for event in record.events]


def test_loss_is_reported() -> None:
    fleet = restore_twice()
    assert fleet.history.figures.dropped
    assert ("nodes/n0", "actual_state") in reported_at_root(fleet)


def test_unreported_loss_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DroppedEvents, "add", lambda *_: None)
    with pytest.raises(InvariantViolated, match=r"I16: .* nobody was told"):
        restore_twice()


def test_the_record_is_corrected_when_the_writer_appends_its_events_again() -> None:
    fleet = restore_twice(holds_its_write=True)
    assert not fleet.history.figures.dropped
    assert reported_at_root(fleet) == []
