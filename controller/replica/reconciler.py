"""The loop that all reconcilers of a leader share.

A reconciler writes the facts that follow from other facts, each for one kind of key. Its keys wait in a queue: at first
all that may need work, then those that a commit touched, and those whose time has come. For each key, `reconcile`
says what to write, or when to requeue the key. So if a reconcile or a leadership is cut short, the next one finds what
is left.

What is to be written about many keys shares a commit. It is decided again within that commit, because others may have
written meanwhile.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Generic, TypeVar

from controller.fleet.audit.entries import write_audit
from controller.replica.journal import Journal
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.state.state import Applied
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2

K = TypeVar("K")

#: Drafts the events for one key. May run several times. Returns the remaining work for another commit, or None.
PendingWrite = Callable[[Proposal], "PendingWrite | None"]

#: The write to make; or the seconds after which to requeue the key; or None to wait until a commit touches the key.
Outcome = PendingWrite | float | None

#: Keys written in one commit. All its events take effect at once, and calls are not answered meanwhile.
KEYS_PER_COMMIT = 16

#: Seconds after which to requeue a key that waits for membership decisions to be copied or reinstated.
MEMBERSHIP_RETRY_S = 0.1


class Reconciler(ABC, Generic[K]):
    """One reconciler of one replica. Register it with `Host.run_on_leader`."""

    #: Shortest time between two commits, in seconds, unless many keys are to be written.
    pause_s = 0.05

    #: Whether to wait until the controller has recovered what it wrote before a loss of its log
    #: (`replica/recovery.py`). Until then it must not end anything on its own: it may have decided otherwise before the
    #: loss.
    needs_recovery = False

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.state = replica.state
        self.me = replica.config.controller.id
        self.principal = f"controller:{self.me}"
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self.queue: WorkQueue[K] = WorkQueue(type(self).__name__, errors)

    @abstractmethod
    def begin(self) -> None:
        """Adds the keys to reconcile when a leadership begins."""

    def note(self, applied: Applied) -> None:
        """Adds the keys that a commit touched. Runs within the handling of the commit, so it must be quick."""

    @abstractmethod
    async def reconcile(self, key: K) -> Outcome:
        """Reconciles a key. Any exception is logged, and the key is requeued."""

    def decides(self, domain: str) -> bool:
        """Returns whether this controller is master-of-record of a domain, and is not handing it over."""
        return self.state.authority.is_decided_by(self.me, domain)

    def audit(self, proposal: Proposal, domain: str, record: audit_pb2.AuditRecord) -> None:
        """Drafts an audit entry about something that no caller asked for."""
        record.principal, record.outcome = self.principal, audit_pb2.AUDIT_OUTCOME_OBSERVED
        write_audit(proposal, record, domain=domain)

    async def run(self, journal: Journal) -> None:
        """Reconciles until cancelled, which is when the leadership ends."""
        # The links do not signal the end of the recovery, so this polls.
        while self.needs_recovery and not self.replica.steady_clock.has_recovered():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        pending: dict[K, PendingWrite] = {}
        next_commit_s = 0.0
        self.queue.clear()
        with self.replica.changes.listen(self.note):
            self.begin()
            while True:
                for key in self.queue.due():
                    pending.pop(key, None)
                    with self.queue.attempt(key):
                        outcome = await self.reconcile(key)
                        if callable(outcome):
                            pending[key] = outcome
                        else:
                            self.queue.done(key, outcome)
                commit_is_due = not self.queue.has_due and time.monotonic() >= next_commit_s
                if pending and (commit_is_due or len(pending) >= KEYS_PER_COMMIT):
                    await self._commit(journal, pending)
                    next_commit_s = time.monotonic() + self.pause_s
                elif self.queue.has_due:
                    await asyncio.sleep(0)
                else:
                    await self.queue.wait(self.pause_s, 0.0 if pending else None)

    async def _commit(self, journal: Journal, pending: dict[K, PendingWrite]) -> None:
        """Commits up to `KEYS_PER_COMMIT` pending writes, and removes them from `pending`.

        The journal commits them together. Each is a request of its own, so that calls are answered in between.
        """
        batch = {key: pending.pop(key) for key in list(pending)[:KEYS_PER_COMMIT]}
        await asyncio.gather(*(self._commit_one(journal, *each) for each in batch.items()))

    async def _commit_one(self, journal: Journal, key: K, write: PendingWrite) -> None:
        rest: PendingWrite | None = write
        try:
            while rest is not None:
                rest = await commit(journal, rest)
        except Exception as error:  # noqa: BLE001 the other drafts are written all the same
            self.queue.failed(key, error)
        else:
            # There may be more to write, even if no commit touches the key.
            self.queue.retry(key)
