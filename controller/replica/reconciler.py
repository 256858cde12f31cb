"""The base class and control loop for the leader's reconcilers.

As with Kubernetes controllers, reconcilers are level-triggered and driven by a work queue. When a replica becomes the
leader, every key that may need work is enqueued. After that, keys are enqueued when a commit affects them or their
requeue delay expires. For each key, `reconcile` returns either a write or a requeue delay. Work that is interrupted by
an error or a failover is therefore picked up by the next reconcile.

Writes for several keys are batched into one commit. Each write is re-evaluated inside that commit, because the state
may have changed in the meantime.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from controller.fleet.audit.entries import write_audit
from controller.replica.journal import Journal
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.state.applied import AppliedCommit, listens_to
from federation.state.recovery import Action
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2

#: Drafts the events for one key. May run several times. Returns the remaining work for another commit, or None.
PendingWrite = Callable[[Proposal], "PendingWrite | None"]

#: A write to commit, a requeue delay in seconds, or None to wait until a commit affects the key.
ReconcileResult = PendingWrite | float | None

#: Maximum keys per commit. Applying a commit blocks request handling, so batches are kept small.
KEYS_PER_COMMIT = 16

#: A partial batch is committed after this many further keys, even if more keys are due. An overloaded queue never
#: empties.
MAX_KEYS_WHILE_PENDING = 256

#: Requeue delay for a key that is waiting for membership decisions to be copied or reinstated.
MEMBERSHIP_RETRY_S = 0.1


class Reconciler[K](ABC):
    """Base class for reconcilers. Register instances with `Host.run_on_leader`."""

    #: Minimum interval between commits, unless a full batch is pending.
    commit_interval_s = 0.05

    #: Whether to wait until the controller has recovered its own events from its parent (`replica/recovery.py`). Set
    #: this if the reconciler expires or terminates anything, because a lost event may have overridden that decision.
    needs_recovery = False

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.state = replica.state
        self.controller_id = replica.config.controller.id
        self.principal = f"controller:{self.controller_id}"
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self.queue: WorkQueue[K] = WorkQueue(type(self).__name__, errors)

    @abstractmethod
    def enqueue_initial(self) -> None:
        """Enqueues the initial keys when this replica becomes the leader."""

    @listens_to()  # noqa: B027 - overriding is optional
    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Enqueues the keys affected by a commit. Runs synchronously on the commit path, so it must be fast.

        Decorate an override with `listens_to`, unless it needs every commit.
        """

    @abstractmethod
    async def reconcile(self, key: K) -> ReconcileResult:
        """Reconciles a key. Any exception is logged, and the key is requeued."""

    def has_authority(self, domain: str) -> bool:
        """Returns whether this controller is the domain's master-of-record and is not transferring that authority."""
        return self.state.authority.is_master_of_record(self.controller_id, domain)

    def audit(self, proposal: Proposal, domain: str, record: audit_pb2.AuditRecord) -> None:
        """Drafts an audit entry for an action that the controller initiated itself."""
        record.principal, record.outcome = self.principal, audit_pb2.AUDIT_OUTCOME_OBSERVED
        write_audit(proposal, record, domain=domain)

    async def run(self, journal: Journal) -> None:
        """Runs the control loop until it is cancelled at the end of the leadership term."""
        # Poll, because the sync links do not signal when recovery is complete.
        while self.needs_recovery and self.replica.recovery.forbids(Action.RECONCILE):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        pending: dict[K, PendingWrite] = {}
        next_commit_s, keys_while_pending = 0.0, 0
        self.queue.clear()
        with self.replica.changes.listen(self.on_commit):
            self.enqueue_initial()
            while True:
                for key in self.queue.pop_due():
                    await self._process(key, pending)
                    keys_while_pending = keys_while_pending + 1 if pending else 0
                    if len(pending) >= KEYS_PER_COMMIT:
                        break
                is_batch_complete = keys_while_pending > MAX_KEYS_WHILE_PENDING or not self.queue.has_due
                commit_is_due = is_batch_complete and time.monotonic() >= next_commit_s
                if pending and (commit_is_due or len(pending) >= KEYS_PER_COMMIT):
                    await self._commit(journal, pending)
                    next_commit_s, keys_while_pending = time.monotonic() + self.commit_interval_s, 0
                elif self.queue.has_due:
                    await asyncio.sleep(0)
                else:
                    await self.queue.wait(self.commit_interval_s, 0.0 if pending else None)

    async def _process(self, key: K, pending: dict[K, PendingWrite]) -> None:
        """Reconciles a key, and replaces or removes its entry in `pending`."""
        pending.pop(key, None)
        with self.queue.attempt(key):
            outcome = await self.reconcile(key)
            if callable(outcome):
                pending[key] = outcome
            else:
                self.queue.done(key, outcome)

    async def _commit(self, journal: Journal, pending: dict[K, PendingWrite]) -> None:
        """Commits the pending writes, and removes them from `pending`.

        The writes are submitted as separate requests, so that the journal can yield between them while batching them.
        """
        batch = pending.copy()
        pending.clear()
        await asyncio.gather(*(self._commit_one(journal, *entry) for entry in batch.items()))

    async def _commit_one(self, journal: Journal, key: K, write: PendingWrite) -> None:
        next_write: PendingWrite | None = write
        try:
            while next_write is not None:
                next_write = await commit(journal, next_write)
        except Exception as error:  # noqa: BLE001 one failed key must not affect the others
            self.queue.record_failure(key, error)
        else:
            # There may be more to write, even if no commit touches the key.
            self.queue.retry(key)
