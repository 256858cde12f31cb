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
        self._changed = asyncio.Event()

    @property
    def is_active(self) -> bool:
        """Whether nodes must not be acted on now."""
        return bool(self._timers)

    def is_held_by(self, source: Hashable) -> bool:
        """Returns whether a source has a hold that has not timed out."""
        return source in self._timers

    async def wait(self) -> None:
        """Waits until the hold is not active."""
        while self.is_active:
            await self.wait_for_change()

    async def wait_for_change(self) -> None:
        """Waits until the hold of any source starts or ends."""
        self._changed.clear()
        await self._changed.wait()

    def start(self, source: Hashable) -> None:
        """Holds deliveries until `release`, or for `HOLD_TIMEOUT_S` from now."""
        self.release(source)
        self._timers[source] = asyncio.get_running_loop().call_later(HOLD_TIMEOUT_S, self._expire, source)
        self._changed.set()

    @contextmanager
    def start_after(self, source: Hashable) -> Iterator[None]:
        """Holds deliveries during a block, however long it takes, and then calls `start`."""
        self.release(source)
        self._timers[source] = None
        self._changed.set()
        try:
            yield
        finally:
            self.start(source)

    def release(self, source: Hashable) -> None:
        """Ends the hold of one source, if it has any."""
        if source in self._timers:
            if (timer := self._timers.pop(source)) is not None:
                timer.cancel()
            self._changed.set()

    def _expire(self, source: Hashable) -> None:
        _log.warning("resuming commands and updates, although some of the parent's changes have not arrived")
        self.release(source)
