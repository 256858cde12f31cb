"""Delays commands and updates while only a part of the parent's changes has arrived.

A bundle or a sync backlog takes several commits, and a later commit can cancel a command or revert an edit. The rest
may never arrive, and a site must be able to manage its nodes without its parent, so the wait has a timeout.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

_log = logging.getLogger(__name__)

#: Long enough to import the next volume, or to repeat an interrupted import.
HOLD_TIMEOUT_S = 300.0


class DeliveryHold:
    """Active while any source, such as a sync session or the bundle ledger, expects more changes."""

    def __init__(self) -> None:
        self._timers: dict[Hashable, asyncio.TimerHandle | None] = {}
        self._released = asyncio.Event()

    @property
    def is_active(self) -> bool:
        """Whether nodes must not be acted on now."""
        return bool(self._timers)

    async def wait(self) -> None:
        """Waits until the hold is not active."""
        while self.is_active:
            self._released.clear()
            await self._released.wait()

    def start(self, source: Hashable) -> None:
        """Holds deliveries until `release`, or for `HOLD_TIMEOUT_S` from now."""
        self.release(source)
        self._timers[source] = asyncio.get_running_loop().call_later(HOLD_TIMEOUT_S, self._expire, source)

    @contextmanager
    def start_after(self, source: Hashable) -> Iterator[None]:
        """Holds deliveries during a block, however long it takes, and then calls `start`."""
        self.release(source)
        self._timers[source] = None
        try:
            yield
        finally:
            self.start(source)

    def release(self, source: Hashable) -> None:
        """Ends the hold of one source, if it has any."""
        if (timer := self._timers.pop(source, None)) is not None:
            timer.cancel()
        self._released.set()

    def _expire(self, source: Hashable) -> None:
        _log.warning("resuming commands and updates, although some of the parent's changes have not arrived")
        self.release(source)
