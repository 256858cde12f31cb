"""Publishes held reports and acknowledges value limits. `controller.fleet.gauges` makes the decisions."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from controller.fleet.gauges.outbox import MAX_BATCH_SIZE, GaugeOutbox, publish_reports
from controller.fleet.twin.limit_acks import may_change_limits
from controller.replica.journal import Journal
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import LIMIT_ACK
from federation.state.applied import AppliedCommit
from federation.state.recovery import Action

#: The key for all reports, which is not a valid domain ID. With one key per node, a batch would need several commits.
_BATCH: Final = "/batch"


class GaugePublisher(Reconciler[str]):
    """Drives the leader's `GaugeOutbox`. A key is `_BATCH`, or a domain whose limits may need an acknowledgement."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        config = replica.config
        self.outbox = GaugeOutbox(self.state, config.agents.gauge_interval_s, config.attention.limits())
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
        yield from self._list_domains()

    def _list_domains(self) -> list[str]:
        if self.state.authority.get_path(own := self.replica.config.controller.domain) == (own,):
            return []  # The root holds no reports.
        return sorted(self.state.authority.find_domains_represented_by(self.controller_id))

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Updates the schedule, and sets the timer for its next batch."""
        now_ms = wall_clock_ms()
        self.outbox.on_commit(applied_commit, now_ms)
        if (delay_s := self.outbox.find_delay_s(now_ms)) is not None:
            self.queue.add(_BATCH, delay_s)
        # After a restore, the parent can return an acknowledgement of other limits.
        if may_change_limits(applied_commit) or applied_commit.select_keys(LIMIT_ACK):
            self.queue.scan(self._list_domains)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Publishes a due batch or an acknowledgement, or returns the seconds to wait for it."""
        return self._reconcile_batch() if key == _BATCH else self._reconcile_ack(key)

    def _reconcile_ack(self, domain: str) -> ReconcileResult:
        if not (self._has_scanned and self.outbox.needs_ack(domain)):
            return None
        if self.outbox.is_flushing or self.replica.recovery.forbids(Action.RECONCILE):
            return POLL_INTERVAL_S
        return partial(self.outbox.draft_ack, domain)

    def _reconcile_batch(self) -> ReconcileResult:
        delay_s = self.outbox.find_delay_s(wall_clock_ms())
        if delay_s != 0:
            return delay_s
        # After a restore, the parent may be about to return newer reports. `needs_recovery` would also suspend
        # `on_commit`, without which new reports would be compared with outdated limits.
        return POLL_INTERVAL_S if self.replica.recovery.forbids(Action.RECONCILE) else self.outbox.draft_due

    async def flush(self, journal: Journal) -> None:
        """Publishes every held report, and waits for the commits. Raises the errors of `Journal.submit`."""
        if not self._has_scanned:
            async for node in iter_in_slices(self.outbox.iter_nodes()):
                self.outbox.track(node, wall_clock_ms())
        nodes, start = self.outbox.list_scheduled(), 0
        while batch := nodes[start : start + MAX_BATCH_SIZE]:
            start += (await journal.submit(partial(publish_reports, nodes=batch))).value
