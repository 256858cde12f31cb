"""Measures the sync lag of other controllers relative to this controller, and stores it (see `lag_history.py`).

The measurements are local to this replica and are not written to the event log.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Sequence

from controller.features.domains.lag_history import Lag, LagHistory
from controller.replica.journal import Journal
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.sliced_scan import iter_in_slices
from controller.sync.peer_view import PeerView
from souverix.typed_values import is_valid_id

#: Seconds between measurements. Sampling several times a minute lets the per-minute maximum capture short peaks.
POLL_INTERVAL_S = 10.0

#: How long a new leader waits for a controller to connect, in seconds. Without this grace period, the controller would
#: appear to lag since its last event, which may be days old.
CONNECT_GRACE_S = 60.0

#: Maximum number of controllers to measure (half a gigabyte of files). Controllers near the root have priority.
MAX_CONTROLLERS = 1000

_log = logging.getLogger(__name__)


class LagRecorder:
    """Periodically records sync lag. `peers` returns this replica's links to other controllers."""

    def __init__(self, replica: Replica, peers: Callable[[], Sequence[PeerView]]) -> None:
        self._replica = replica
        self._peers = peers
        self.history = LagHistory(replica.config.controller.data_dir / "lag")
        #: The last measurement of each controller. Empty while this replica is not the leader.
        self.latest: dict[str, Lag] = {}
        #: When each controller was last in sync before this replica became the leader, in seconds since the epoch.
        self._in_sync_s: dict[str, int] = {}
        self._leader_since_s = time.monotonic()
        #: The controllers that have been in sync since this replica became the leader.
        self._connected: set[str] = set()

    async def run(self, journal: Journal) -> None:
        """Records measurements until cancelled."""
        self._leader_since_s, logged_error = time.monotonic(), ""
        self._connected.clear()
        with contextlib.suppress(OSError):
            self._in_sync_s = await asyncio.to_thread(self.history.open, time.time())
        try:
            while True:
                self.latest = {controller: lag async for controller, lag in iter_in_slices(self._iter_lags())}
                problem = await asyncio.to_thread(self.history.try_add, self.latest)
                if problem and problem != logged_error:
                    _log.warning("failed to store the replication lag", extra={"error": problem})
                logged_error = problem
                await asyncio.sleep(until_next_poll_s(POLL_INTERVAL_S))
        finally:
            self.latest = {}

    def measure(self) -> dict[str, Lag]:
        """Returns the current lag of each controller whose lag is known. The result is empty on a standby."""
        return dict(self._iter_lags())

    def _iter_lags(self) -> Iterator[tuple[str, Lag]]:
        if not self._replica.is_leader:
            return
        is_grace_over = time.monotonic() - self._leader_since_s >= CONNECT_GRACE_S
        table, freshness = self._replica.state.authority, get_current_freshness(self._replica)
        debts = {peer.controller: peer.debt for peer in self._peers()}
        domain_by_controller = {
            record.controller: domain
            for domain, record in reversed(table.records.items())  # The topmost domain wins.
            if record.controller != self._replica.config.controller.id
            and is_valid_id(record.controller)  # The ID is used as a file name.
        }
        by_depth = sorted(
            domain_by_controller, key=lambda controller: len(table.get_path(domain_by_controller[controller]) or ())
        )
        for controller in by_depth[:MAX_CONTROLLERS]:
            domain, behind_ms = domain_by_controller[controller], 0
            if freshness.as_of_ms(domain) is None and debts.get(controller) is None:
                continue  # A remote link that never came up has no failure record, and would count as in sync.
            if freshness.unreachable_since_ms(domain) is None:
                self._connected.add(controller)
            else:
                since_ms = max(
                    freshness.as_of_ms(domain) or 0,
                    self._in_sync_s.get(controller, 0) * 1000,
                    freshness.get_last_bundle_ms(controller),
                )
                behind_ms = freshness.now_ms - since_ms
                is_offline = is_grace_over or controller in self._connected or freshness.is_between_syncs(domain)
                if not since_ms or not is_offline:
                    # The controller has never been seen, or is still within the connection grace period.
                    continue
            debt, waiting_events = debts.get(controller), None
            if debt is not None:
                behind_ms, waiting_events = max(behind_ms, debt.behind_ms), debt.events
            lag = Lag(freshness.now_ms // 60_000, max(0, behind_ms) // 1000, waiting_events)
            yield controller, lag
