"""Reports the writes that revoked users made after a restore to the attention queue."""

import asyncio
from collections.abc import Sequence

from controller.fleet.attention.signals import RevokedUserWrites
from controller.fleet.log_rollback import has_recent_restore
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.revoked_writes import IN_FLIGHT_MS, list_revoked_writes
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import EXISTENCE, LOG_ROLLED_BACK, REVOCATION, ROLE_BINDING
from federation.state.applied import AppliedCommit, listens_to
from federation.state.recovery import rollback_record_key


class RevokedWritesMonitor(Reconciler[str]):
    """Repeats the search whenever a revocation or a role change arrives after a restore. Uses a single queue key."""

    _signals: Sequence[RevokedUserWrites] = ()
    _is_watching = False

    def signals(self) -> Sequence[RevokedUserWrites]:
        """Returns the result of the last search, unless it has expired."""
        return self._signals if self._has_recent_restore() else ()

    def enqueue_initial(self) -> None:
        """Queues a search."""
        self.queue.add(self.controller_id)

    @listens_to(LOG_ROLLED_BACK, "revocations/", "bindings/")
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues a search if a commit may change its result."""
        restore_key = rollback_record_key(self.replica.config.controller.domain, self.controller_id)
        if restore_key in applied.select_keys(LOG_ROLLED_BACK) or (
            self._is_watching
            and applied.select_resources(("revocations/", "bindings/"), REVOCATION, ROLE_BINDING, EXISTENCE)
        ):
            self.enqueue_initial()

    async def reconcile(self, key: str) -> ReconcileResult:
        """Searches the audit log, after waiting for the requests that are in flight."""
        self._is_watching = self._has_recent_restore()
        if self._is_watching:
            await asyncio.sleep(IN_FLIGHT_MS / 1000)
            self._signals = [
                RevokedUserWrites(report.domain, report.resource, report.message, report.fix)
                for report in await list_revoked_writes(self.replica)
            ]
        return None

    def _has_recent_restore(self) -> bool:
        return has_recent_restore(self.state, self.replica.config.controller.domain, wall_clock_ms())
