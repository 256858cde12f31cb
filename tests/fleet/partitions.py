"""Makes writes on both sides of a link concurrent."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet


@contextmanager
def partitioned(fleet: Fleet, *controllers: Controller) -> Iterator[None]:
    """Disconnects controllers from their parents for the block, and then waits until all sides have all writes."""
    fleet.advance(seconds=2)
    for controller in controllers:
        fleet.partition(controller)
    fleet.advance(seconds=2)
    yield
    for controller in controllers:
        fleet.heal(controller)
    fleet.advance(seconds=RECONNECT_TIME_S + 15)
