"""The leader's background work for the federation protocol.

The reconciler records conflicts, confirms writes that other controllers made in place of this master-of-record,
completes authority transfers, and audits observed events. The `federation` package derives the pending work from the
committed state.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

from controller.fleet import log_rollback
from controller.fleet.audit.conflicts import build_conflict_entry
from controller.fleet.audit.entries import write_audit
from controller.fleet.pending_audit import PendingAudit
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from federation.events.aspects import AUTHORITY_RELEASE, CONFLICT
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.conflicts import build_conflict_record
from federation.state.state import FederationState
from federation.writes.lost_changes import find_pending_lost_changes, write_deletion_conflicts
from federation.writes.pending_records import (
    conflicts_to_record,
    find_pending_timestamp_caps,
    iter_pending_drop_records,
    pending_confirmations,
    write_confirmations,
)
from federation.writes.proposal import Proposal
from federation.writes.repair import iter_preempted, reappend_masked, reappend_preempted
from federation.writes.transfers import authority_key, find_pending_completions, find_pending_releases, release_key
from souverix.internal.v1 import records_pb2
from souverix.v1 import audit_pb2, authority_pb2

#: Seconds between checks for clock-dependent work, which no commit triggers. An idle peer reports its clock twice per
#: interval.
CLOCK_CHECK_INTERVAL_S = 10.0

#: Maximum number of conflicts recorded per commit, so that client writes are not starved.
MAX_CONFLICTS_PER_COMMIT = 64

#: Rate limit for audit entries about observed events: 20 per second. Each entry aggregates all events of one kind.
MAX_OBSERVED_PER_COMMIT = 20
OBSERVED_INTERVAL_S = 1.0

#: Maximum number of dropped or voided events in one audit entry, which keeps the entry readable.
EVENTS_PER_AUDIT_ENTRY = 20


class FederationReconciler(Reconciler[str]):
    """Runs the federation's background work, with one queue key per kind of work.

    Create the reconciler before the replica replays its log, so that it sees events that have not been audited yet.
    `latest_ms` returns the latest clock reading among this controller and its connected peers, or None if no peer is
    connected.
    """

    def __init__(self, replica: Replica, latest_ms: Callable[[], int | None]) -> None:
        super().__init__(replica)
        self._latest_ms = latest_ms
        self._own_domain = replica.config.controller.domain
        self._pending_audit = PendingAudit(self.state)
        replica.store.register_fold("untold", self._pending_audit)
        self._next_observed_s = 0.0
        #: The value of `_drop_changes` when all dropped and voided events were last fully recorded.
        self._drops_reported = 0
        self._subscriptions = contextlib.ExitStack()
        self._subscriptions.enter_context(replica.changes.listen(self._pending_audit.record_commit))
        self._handlers: dict[str, Callable[[], ReconcileResult]] = {
            "membership copies": self._copy_membership,
            "dropped events": self._record_drops,
            "transfers": self._transfer,
            "timestamp caps": self._cap_timestamps,
            "overlooked writes": self._reappend_masked,
            "preempted writes": self._reappend_preempted,
            "conflicts": self._record_conflicts,
            "lost changes": self._record_lost_changes,
            "confirmations": self._confirm,
            "observed records": self._audit_observed,
        }

    def enqueue_initial(self) -> None:
        """Queues all kinds of work."""
        for kind in self._handlers:
            self.queue.add(kind)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all kinds of work if a commit may have created any."""
        if applied.authority_changed or self._drop_changes != self._drops_reported:
            self.queue.add("dropped events")
        if (
            applied.authority_changed
            or self._pending_audit.unaudited
            or self.state.conflicts.unrecorded
            or self.state.lost_changes
            or self.state.confirmations.unconfirmed
            or self.state.reappend_queue.masked_writes
            or self.state.preempted_writes
            or find_pending_timestamp_caps(self.state, self._own_domain)
            or self.replica.membership_copies.has_work()
            or applied.select_keys(AUTHORITY_RELEASE)
        ):
            for kind in self._handlers:
                if kind != "dropped events":  # Comparing their records is too slow for every commit.
                    self.queue.add(kind)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Runs the handler for the kind of work identified by `key`."""
        return self._handlers[key]()

    # Authority transfers.

    def _transfer(self) -> ReconcileResult:
        """Schedules a write if an authority transfer needs action from this controller."""
        is_due = find_pending_releases(self.state, self.controller_id) or find_pending_completions(
            self.state, self.controller_id
        )
        return self._write_transfers if is_due else None

    def _write_transfers(self, proposal: Proposal) -> None:
        """Writes and audits the pending authority releases and transfer completions."""
        for release in find_pending_releases(self.state, self.controller_id):
            proposal.write(*release_key(release.domain), release, principal=self.principal)
            details = {"term": str(release.term)}
            self._audit_transfer(proposal, "authority.released", release.domain, details)
        for record in find_pending_completions(self.state, self.controller_id):
            proposal.write(*authority_key(record.domain), record, principal=self.principal)
            self._audit_transfer(proposal, "authority.transferred", record.domain, _transfer_details(record))

    def _audit_transfer(self, proposal: Proposal, action: str, domain: str, details: dict[str, str]) -> None:
        record = audit_pb2.AuditRecord(action=action, resource=f"domains/{domain}", details=details)
        self.audit(proposal, domain, record)

    # Timestamps in the future.

    def _find_pending_caps(self) -> list[tuple[Key, records_pb2.TimestampCap]]:
        """Returns the records that must be written to cap event timestamps that lie in the future."""
        return find_pending_timestamp_caps(self.state, self._own_domain, self._latest_ms())

    def _cap_timestamps(self) -> ReconcileResult:
        return self._write_caps if self._find_pending_caps() else until_next_poll_s(CLOCK_CHECK_INTERVAL_S)

    def _write_caps(self, proposal: Proposal) -> None:
        """Writes the records that cap future-dated event timestamps, until the commit is full."""
        for key, record in self._find_pending_caps():
            proposal.write(*key, record, principal=self.principal)
            if proposal.is_full:
                return

    # Recovery after the event log was rolled back.

    def _copy_membership(self) -> ReconcileResult:
        return self._write_membership if self.replica.membership_copies.has_work() else None

    def _write_membership(self, proposal: Proposal) -> None:
        """Writes pending redundant copies of membership changes, and audits each change that is recovered from
        a copy.
        """
        for key, write in self.replica.membership_copies.write_pending(proposal):
            record = audit_pb2.AuditRecord(
                action="membership.reinstated",
                resource=f"domains/{key.domain}",
                message="a membership change that was lost in a restore was recovered from its redundant copy",
                details={"aspect": key.aspect, "subject": key.subject, "author": write.principal},
            )
            self.audit(proposal, self._own_domain, record)

    @property
    def _drop_changes(self) -> int:
        return self.state.dropped.change_count + self.state.voided.events.change_count

    def _record_drops(self) -> ReconcileResult:
        """Schedules a write if the records of dropped or voided events are out of date."""
        if any(iter_pending_drop_records(self.state, self._own_domain)):
            return self._write_drops
        self._drops_reported = self._drop_changes
        return None

    def _write_drops(self, proposal: Proposal) -> None:
        """Records and audits the dropped and voided events, until the commit is full."""
        for key, drop_record in iter_pending_drop_records(self.state, self._own_domain):
            proposal.write(*key, drop_record, principal=self.principal)
            for entry in _iter_drop_audit_records(self.state, key, drop_record):
                self.audit(proposal, key.domain, entry)
            if proposal.is_full:
                return

    def _reappend_preempted(self) -> ReconcileResult:
        is_due = any(iter_preempted(self.state, self.replica.identity.origin))
        return reappend_preempted if is_due else None

    def _reappend_masked(self) -> ReconcileResult:
        return reappend_masked if self.state.reappend_queue.masked_writes else None

    # Conflicts.

    def _record_conflicts(self) -> ReconcileResult:
        return self._write_conflicts if conflicts_to_record(self.state, self.controller_id) else None

    def _write_conflicts(self, proposal: Proposal) -> None:
        """Writes a conflict record and an audit entry for each conflict or merge, up to the per-commit limit."""
        for conflict in conflicts_to_record(self.state, self.controller_id)[:MAX_CONFLICTS_PER_COMMIT]:
            is_open = self.state.conflicts.open_keys.get(conflict.key) == conflict.conflict_id
            record = build_conflict_record(conflict, self.state.rank, resolved=not is_open)
            subject = f"conflicts/{record.conflict_id}"
            proposal.write(record.domain, subject, CONFLICT, record, principal=self.principal)
            self.audit(proposal, record.domain, build_conflict_entry(conflict, record, self.state.rank))
            if proposal.is_full:
                return

    # Confirmation of writes that other controllers made in place of this master-of-record.

    def _record_lost_changes(self) -> ReconcileResult:
        """Schedules conflict records for changes that lost to a concurrent deletion."""
        return write_deletion_conflicts if find_pending_lost_changes(self.state, self.controller_id) else None

    def _confirm(self) -> ReconcileResult:
        """Schedules the confirmation of writes that other controllers made on behalf of this master-of-record."""
        return write_confirmations if any(pending_confirmations(self.state, self.controller_id)) else None

    # Auditing of observed events.

    def _audit_observed(self) -> ReconcileResult:
        """Schedules audit entries for observed events, or returns the delay until the rate limit allows more."""
        if not self._pending_audit.unaudited:
            return None
        wait_s = self._next_observed_s - time.monotonic()
        if wait_s > 0:
            return wait_s
        self._next_observed_s = time.monotonic() + OBSERVED_INTERVAL_S
        return self._write_observed

    def _write_observed(self, proposal: Proposal) -> None:
        for record in self._pending_audit.records(MAX_OBSERVED_PER_COMMIT):
            write_audit(proposal, record, domain=record.details["domain"])


def _transfer_details(record: authority_pb2.AuthorityRecord) -> dict[str, str]:
    return {"master_of_record": record.master_of_record, "term": str(record.term), "reason": record.reason}


def _iter_drop_audit_records(
    state: FederationState, key: Key[records_pb2.DroppedEvents], drop_record: records_pb2.DroppedEvents
) -> Iterator[audit_pb2.AuditRecord]:
    """Yields the audit entries for a changed record of dropped or voided events.

    Voided events accumulate over all revocations, so only those that the stored record does not list are named.
    """
    resource, verb = f"domains/{drop_record.domain}", "voided" if drop_record.voided else "dropped"
    if not drop_record.count:
        message = f"all events that were {verb} have been recovered"
        yield audit_pb2.AuditRecord(action="events.recovered", resource=resource, message=message)
        return
    is_named = log_rollback.may_name_events(state, key.domain, drop_record)
    omissions = log_rollback.format_omissions(drop_record, state.controller, is_named=is_named)
    names = list(map(log_rollback.format_dropped_event, drop_record.events)) if is_named else []
    message = "events were dropped after a restore and can be recovered only from the controller that wrote them"
    if drop_record.voided:
        message = "events have no effect because a controller was revoked or its key was retired"
        previous_record = key.read(state)
        known_events = previous_record.events if previous_record else ()
        known_names = set(map(log_rollback.format_dropped_event, known_events))
        names = [name for name in names if name not in known_names]
    for start in range(0, max(len(names), 1 if omissions else 0), EVENTS_PER_AUDIT_ENTRY):
        page = enumerate(names[start : start + EVENTS_PER_AUDIT_ENTRY], 1)
        yield audit_pb2.AuditRecord(
            action=f"events.{verb}",
            resource=resource,
            reason="EVENTS_DROPPED",
            message=message + omissions,
            details={
                "count": log_rollback.format_dropped_count(drop_record),
                **{f"event.{index:02}": name for index, name in page},
            },
        )
