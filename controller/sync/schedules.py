"""When the next session of each link that syncs periodically is due (decision 117)."""

from __future__ import annotations

import asyncio
import time

from controller.fleet.connectivity.peer_links import NextSync
from controller.replica.replica import Replica
from controller.sync.driver import SessionDriver
from controller.sync.strategy import interval_of_child_s, strategy_of
from souverix.formatting import format_whole_duration
from souverix.internal.v1 import sync_pb2


class Schedules:
    """The schedules of one replica's links."""

    def __init__(self) -> None:
        #: By peer. The recorder of links adds what an earlier leader knew.
        self.next_syncs: dict[str, NextSync] = {}
        #: Set when a periodic sync is complete.
        self.synced = asyncio.Event()

    def began(self, replica: Replica, driver: SessionDriver) -> None:
        """Forgets the next session of a link that syncs periodically no more."""
        if not _interval_s(replica, driver):
            self.next_syncs.pop(driver.session.peer, None)

    def ended(self, replica: Replica, driver: SessionDriver) -> bool:
        """Notes when the next session is due, if this one has ended as planned. Returns whether it has."""
        session, closed = driver.session, driver.closed
        interval_s = _interval_s(replica, driver)
        is_level = closed is not None and closed.reason == sync_pb2.GOODBYE_REASON_LEVEL
        if not interval_s:
            self.next_syncs.pop(session.peer, None)
            return is_level
        # A child's goodbye can get lost.
        if not (is_level or (driver.is_child and session.last_in_sync_ms is not None)):
            return False
        self.next_syncs[session.peer] = NextSync.after(interval_s, time.monotonic())
        self.synced.set()
        return True

    def status(self, peer: str) -> tuple[float | None, str]:
        """Returns for a closed link the seconds until its next sync, if it is on time, and the error if it is late."""
        next_sync, now_s = self.next_syncs.get(peer), time.monotonic()
        if next_sync is None:
            return None, ""
        if now_s >= next_sync.overdue_s:
            return None, f"its sync is overdue by {format_whole_duration(now_s - next_sync.due_s)}"
        return next_sync.due_s - now_s, ""


def _interval_s(replica: Replica, driver: SessionDriver) -> float:
    if driver.is_child:
        return interval_of_child_s(driver.session.peer_hello)
    return strategy_of(replica).interval_s
