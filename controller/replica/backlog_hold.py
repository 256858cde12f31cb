"""Holds deliveries during a sync backlog from the parent, even across link failures and failovers.

A session holds deliveries while it receives a backlog. If the session ends early, the hold continues until a later
session has received the rest, or until it times out.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Hashable

from controller.eventlog.errors import LogUnavailable
from controller.eventlog.port import Log
from controller.replica import delivery_hold
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal

#: The metadata record that tells the next leader about the hold. It is empty if there is no hold.
RECORD_NAME = "backlog-hold"

#: The source of a hold that was taken over from the previous leader.
_INHERITED = object()


class BacklogHold:
    """The part of a `DeliveryHold` that the sessions with the parent control."""

    def __init__(self, hold: delivery_hold.DeliveryHold, log: Log) -> None:
        self._hold, self._log = hold, log
        #: Includes the sessions whose hold has timed out, so that an endless backlog cannot renew it.
        self._sessions: set[Hashable] = set()
        #: The event loop time before which an interruption starts no new hold, or None if the backlog is complete.
        self._renewal_time_s: float | None = None

    def on_partial_frame(self, session: Hashable) -> None:
        """Starts a session's hold. Call it before committing the frame."""
        if session not in self._sessions:
            self._sessions.add(session)
            self._hold.start(session)

    def on_complete(self, session: Hashable) -> None:
        """Ends the hold, because a session has committed everything that the parent has announced."""
        self._sessions.discard(session)
        self._renewal_time_s = None
        for source in (session, self, _INHERITED):
            self._hold.release(source)

    def on_session_ended(self, session: Hashable) -> None:
        """Continues the hold of a session that has ended in the middle of a backlog."""
        if self._hold.is_held_by(session):
            self._hold_until_resumed(self)
        self._sessions.discard(session)
        self._hold.release(session)

    async def run(self, journal: Journal) -> None:
        """Continues the previous leader's hold, and records the hold for the next leader until cancelled.

        An inherited hold is not recorded again, because every restart would otherwise renew it.
        """
        record, is_recorded = DurableRecord(self._log, journal, RECORD_NAME), False
        with contextlib.suppress(LogUnavailable):
            is_recorded = bool(await record.load())
        if is_recorded:
            self._hold_until_resumed(_INHERITED)
        while True:
            if is_recorded == any(map(self._hold.is_held_by, (self, *self._sessions))):
                await self._hold.wait_for_change()
            else:
                is_recorded = not is_recorded
                await record.store(b"1" if is_recorded else b"")

    def _hold_until_resumed(self, source: Hashable) -> None:
        """Starts the hold between sessions. It runs half of the time at most, in case the link keeps failing."""
        now_s = asyncio.get_running_loop().time()
        if self._renewal_time_s is None or now_s >= self._renewal_time_s:
            self._renewal_time_s = now_s + 2 * delivery_hold.HOLD_TIMEOUT_S
            self._hold.start(source)
