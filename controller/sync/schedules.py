"""Tracks when each periodic link is due to sync, so that a planned disconnection is not reported as an outage."""

import asyncio
import time

from controller.fleet.connectivity.peer_links import NextSync
from controller.replica.replica import Replica
from controller.sync.driver import SessionDriver
from controller.sync.strategy import get_child_sync_interval_s, get_effective_sync_strategy
from souverix.formatting import format_whole_duration
from souverix.internal.v1 import sync_pb2


class SyncSchedules:
    """The sync schedules of a replica's periodic links."""

    def __init__(self) -> None:
        #: Keyed by peer ID. After a failover, the link recorder restores the previous leader's entries.
        self.next_syncs: dict[str, NextSync] = {}
        #: Set when a periodic sync is complete.
        self.synced = asyncio.Event()

    def on_session_started(self, replica: Replica, driver: SessionDriver) -> None:
        """Clears a link's schedule if the link is no longer periodic."""
        if not _interval_s(replica, driver):
            self.next_syncs.pop(driver.session.peer, None)

    def on_session_closed(self, replica: Replica, driver: SessionDriver) -> bool:
        """Returns whether a session closed as planned, and if so, schedules the next periodic sync."""
        session, closed = driver.session, driver.closed
        interval_s = _interval_s(replica, driver)
        closed_in_sync = closed is not None and closed.reason == sync_pb2.GOODBYE_REASON_IN_SYNC
        if not interval_s:
            self.next_syncs.pop(session.peer, None)
            return closed_in_sync
        # A child's goodbye frame can be lost, so it is enough that the session reached the in-sync state.
        if not (closed_in_sync or (driver.is_child and session.last_in_sync_ms is not None)):
            return False
        self.next_syncs[session.peer] = NextSync.after(interval_s, time.monotonic())
        self.synced.set()
        return True

    def status(self, peer: str) -> tuple[float | None, str]:
        """Returns (seconds until the next sync, "") for a link that is on schedule, or (None, error) if overdue.

        A link without a schedule returns (None, "").
        """
        next_sync, now_s = self.next_syncs.get(peer), time.monotonic()
        if next_sync is None:
            return None, ""
        if now_s >= next_sync.overdue_s:
            return None, f"sync is overdue by {format_whole_duration(now_s - next_sync.due_s)}"
        return next_sync.due_s - now_s, ""


def _interval_s(replica: Replica, driver: SessionDriver) -> float:
    if driver.is_child:
        return get_child_sync_interval_s(driver.session.peer_hello)
    return get_effective_sync_strategy(replica).interval_s
