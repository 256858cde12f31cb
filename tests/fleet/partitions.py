"""Makes writes on both sides of a link concurrent."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet


@contextmanager
def partitioned(fleet: Fleet, zone: Controller) -> Iterator[None]:
    """Makes the writes in the block concurrent, and then waits until both sides have all of them."""
    fleet.advance(seconds=2)
    fleet.partition(zone)
    fleet.advance(seconds=2)
    yield
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 15)
