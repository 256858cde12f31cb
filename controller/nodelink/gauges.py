"""Publishes held reports when they are due. `controller.fleet.gauges` makes the decisions."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from controller.fleet.gauges.outbox import MAX_BATCH_SIZE, GaugeOutbox, publish_reports
from controller.replica.journal import Journal
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.state.applied import AppliedCommit

#: The reconciler's only key. With one key per node, a batch would be split into several commits.
_BATCH: Final = "batch"


class GaugePublisher(Reconciler[str]):
    """Drives the leader's `GaugeOutbox`."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        config = replica.config
        self.outbox = GaugeOutbox(
            self.state, config.agents.gauge_interval_s, config.attention.limits()
        )
        self._has_scanned = False

    def enqueue_initial(self) -> None:
        """Starts a search for the reports that earlier leaders have held."""
        self.outbox.clear()
        self._has_scanned = False
        self.queue.scan(self._scan_nodes)

    def _scan_nodes(self) -> Iterator[str | None]:
        for node in self.outbox.iter_nodes():
            self.outbox.track(node, wall_clock_ms())
            yield None
        self._has_scanned = True
        yield _BATCH

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Updates the schedule, and sets the timer for its next batch."""
        now_ms = wall_clock_ms()
        self.outbox.on_commit(applied_commit, now_ms)
        if (delay_s := self.outbox.find_delay_s(now_ms)) is not None:
            self.queue.add(_BATCH, delay_s)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Publishes a due batch, or returns the seconds until the next one."""
        delay_s = self.outbox.find_delay_s(wall_clock_ms())
        if delay_s != 0:
            return delay_s
        # After a restore, the parent may be about to return newer reports. `needs_recovery` would also suspend
        # `on_commit`, without which new reports would be compared with outdated limits.
        return (
            self.outbox.draft_due if self.replica.steady_clock.has_recovered() else POLL_INTERVAL_S
        )

    async def flush(self, journal: Journal) -> None:
        """Publishes every held report, and waits for the commits. Raises the errors of `Journal.submit`."""
        if not self._has_scanned:
            async for node in iter_in_slices(self.outbox.iter_nodes()):
                self.outbox.track(node, wall_clock_ms())
        nodes, start = self.outbox.list_scheduled(), 0
        while batch := nodes[start : start + MAX_BATCH_SIZE]:
            start += (await journal.submit(partial(publish_reports, nodes=batch))).value
