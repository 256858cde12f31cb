"""The in-memory equivalent of `souverix.dial.forwarding`, on a network that can drop packets."""

import asyncio
import time

from souverix.dial.routes import Route
from tests.support.fakes.memory_channel import Machine, MemoryLink, current_machine, resolve_listener


class MemorySocket:
    """A connection on which data flows all the time until its machine's first gap, and never again.

    Like a TCP connection that has backed off, it does not notice that the gap has ended.
    """

    round_trip_s = 0.0

    def __init__(self, address: str, machine: Machine) -> None:
        self._link = MemoryLink(address)
        self._machine = machine
        self._earlier_gap_count = len(machine.gap_starts_s)

    @classmethod
    async def connect(cls, route: Route) -> MemorySocket:
        """Connects at once, or never if the machine is in a gap. Raises `ConnectionError`."""
        machine = current_machine.get() or Machine()
        if machine.is_in_gap:
            await asyncio.Event().wait()
        return cls(resolve_listener(route.target, machine), machine)

    @property
    def received_s(self) -> float:
        return next(iter(self._machine.gap_starts_s[self._earlier_gap_count :]), time.monotonic())

    def listen(self) -> str:
        return self._link.address

    async def wait_for_data(self) -> None:
        await asyncio.Event().wait()

    def close(self) -> None:
        self._link.cut()
