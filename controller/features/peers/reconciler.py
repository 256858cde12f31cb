"""The federation work of a controller's leader.

It records conflicts, confirms writes that others made in its place, takes part in transfers of authority, and audits
what it observed. What is due is decided in `federation/`, and follows from committed facts.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from controller.fleet import set_back
from controller.fleet.audit.entries import add_conflict_changes, write_audit
from controller.fleet.pending_audit import PendingAudit
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import AUTHORITY_RELEASE, CONFLICT
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import WIN_EXPLANATIONS
from federation.state.applied import AppliedCommit
from federation.state.conflicts import build_conflict_record, recorded_win_reason
from federation.writes.due_records import (
    conflicts_to_record,
    pending_confirmations,
    pending_drop_records,
    pending_timestamp_caps,
    write_confirmations,
)
from federation.writes.lost_changes import pending_lost_changes, write_deletion_conflicts
from federation.writes.proposal import Proposal
from federation.writes.repair import reappend_masked
from federation.writes.transfers import (
    authority_key,
    pending_completions,
    pending_releases,
    release_key,
)
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, authority_pb2, conflict_pb2

#: How often work that depends on clocks is checked, because no commit announces it. An idle peer reports its clock
#: twice in this time.
CLOCK_CHECK_INTERVAL_S = 10.0

#: Conflicts recorded in one commit, so that clients' writes can run in between.
CONFLICTS_AT_ONCE = 64

#: Audit entries of observed facts written at once, and the seconds between two such writes. So there are at most 20 per
#: second. Each entry stands for all facts of its kind.
OBSERVED_AT_ONCE = 20
OBSERVED_INTERVAL_S = 1.0


class FederationReconciler(Reconciler[str]):
    """Each key is one kind of work.

    Create it before the replica replays its log, so that facts without an audit entry are counted. `latest_ms` returns
    the latest time that this controller's clock or a linked controller's clock shows, or None if none is linked.
    """

    def __init__(self, replica: Replica, latest_ms: Callable[[], int | None]) -> None:
        super().__init__(replica)
        self._latest_ms = latest_ms
        self._own_domain = replica.config.controller.domain
        self._pending_audit = PendingAudit(self.state)
        replica.store.keep("untold", self._pending_audit)
        self._next_observed_s = 0.0
        #: `DroppedEvents.changes` when no record was due.
        self._drops_reported = 0
        self._listening = contextlib.ExitStack()
        self._listening.enter_context(replica.changes.listen(self._pending_audit.record_commit))
        self._work: dict[str, Callable[[], ReconcileResult]] = {
            "membership copies": self._copy_membership,
            "dropped events": self._record_drops,
            "transfers": self._transfer,
            "timestamp caps": self._cap_timestamps,
            "overlooked writes": self._reappend_overlooked,
            "conflicts": self._record_conflicts,
            "lost changes": self._show_lost_changes,
            "confirmations": self._confirm,
            "observed facts": self._audit_observed,
        }

    def begin(self) -> None:
        """Adds all kinds of work."""
        for kind in self._work:
            self.queue.add(kind)

    def note(self, applied: AppliedCommit) -> None:
        """Adds all kinds of work if a commit may have made one of them due."""
        if (
            applied.authority_changed
            or self._pending_audit.unaudited
            or self.state.conflicts.due
            or self.state.lost_changes
            or self.state.dropped.changes != self._drops_reported
            or self.state.confirmations.waiting
            or self.state.reappending.masked
            or pending_timestamp_caps(self.state, self._own_domain)
            or self.replica.membership_copies.has_work()
            or applied.of(AUTHORITY_RELEASE)
        ):
            self.begin()

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        return self._work[key]()

    # Transfers of authority.

    def _transfer(self) -> ReconcileResult:
        is_due = pending_releases(self.state, self.me) or pending_completions(self.state, self.me)
        return self._write_transfers if is_due else None

    def _write_transfers(self, proposal: Proposal) -> None:
        for release in pending_releases(self.state, self.me):
            proposal.write(*release_key(release.domain), release, principal=self.principal)
            details = {"term": str(release.term)}
            self._audit_transfer(proposal, "authority.released", release.domain, details)
        for record in pending_completions(self.state, self.me):
            proposal.write(*authority_key(record.domain), record, principal=self.principal)
            self._audit_transfer(
                proposal, "authority.transferred", record.domain, _transfer_details(record)
            )

    def _audit_transfer(
        self, proposal: Proposal, action: str, domain: str, details: dict[str, str]
    ) -> None:
        record = audit_pb2.AuditRecord(action=action, resource=f"domains/{domain}", details=details)
        self.audit(proposal, domain, record)

    # Timestamps in the future.

    def _caps_due(self) -> list[tuple[Key, facts_pb2.Admission]]:
        return pending_timestamp_caps(self.state, self._own_domain, self._latest_ms())

    def _cap_timestamps(self) -> ReconcileResult:
        return self._write_caps if self._caps_due() else CLOCK_CHECK_INTERVAL_S

    def _write_caps(self, proposal: Proposal) -> None:
        for key, record in self._caps_due():
            proposal.write(*key, record, principal=self.principal)
            if proposal.full:
                return

    # A log that was set back.

    def _copy_membership(self) -> ReconcileResult:
        return self._write_membership if self.replica.membership_copies.has_work() else None

    def _write_membership(self, proposal: Proposal) -> None:
        for key, write in self.replica.membership_copies.write_due(proposal):
            record = audit_pb2.AuditRecord(
                action="membership.reinstated",
                resource=f"domains/{key.domain}",
                message="a decision that was lost in a restore was recovered from its second copy",
                details={"aspect": key.aspect, "subject": key.subject, "author": write.principal},
            )
            self.audit(proposal, self._own_domain, record)

    def _record_drops(self) -> ReconcileResult:
        if any(pending_drop_records(self.state, self._own_domain)):
            return self._write_drops
        self._drops_reported = self.state.dropped.changes
        return None

    def _write_drops(self, proposal: Proposal) -> None:
        for key, dropped in pending_drop_records(self.state, self._own_domain):
            proposal.write(*key, dropped, principal=self.principal)
            self.audit(proposal, key.domain, _drops_audit(dropped))
            if proposal.full:
                return

    def _reappend_overlooked(self) -> ReconcileResult:
        return reappend_masked if self.state.reappending.masked else None

    # Conflicts.

    def _record_conflicts(self) -> ReconcileResult:
        return self._write_conflicts if conflicts_to_record(self.state, self.me) else None

    def _write_conflicts(self, proposal: Proposal) -> None:
        for due in conflicts_to_record(self.state, self.me)[:CONFLICTS_AT_ONCE]:
            is_open = self.state.conflicts.open_keys.get(due.key) == due.conflict_id
            record = build_conflict_record(due, self.state.rank, resolved=not is_open)
            subject = f"conflicts/{record.conflict_id}"
            proposal.write(record.domain, subject, CONFLICT, record, principal=self.principal)
            entry = _conflict_audit(record)
            writes = (
                due.siblings.get(Dot(Origin(s.controller, s.incarnation), s.sequence))
                for s in record.siblings
            )
            add_conflict_changes(entry, list(filter(None, writes)))
            self.audit(proposal, record.domain, entry)
            if proposal.full:
                return

    # Confirmations of writes that were made in this controller's place.

    def _show_lost_changes(self) -> ReconcileResult:
        return write_deletion_conflicts if pending_lost_changes(self.state, self.me) else None

    def _confirm(self) -> ReconcileResult:
        return write_confirmations if any(pending_confirmations(self.state, self.me)) else None

    # Observed facts.

    def _audit_observed(self) -> ReconcileResult:
        if not self._pending_audit.unaudited:
            return None
        wait_s = self._next_observed_s - time.monotonic()
        if wait_s > 0:
            return wait_s
        self._next_observed_s = time.monotonic() + OBSERVED_INTERVAL_S
        return self._write_observed

    def _write_observed(self, proposal: Proposal) -> None:
        for record in self._pending_audit.records(OBSERVED_AT_ONCE):
            write_audit(proposal, record, domain=record.details["domain"])


def _transfer_details(record: authority_pb2.AuthorityRecord) -> dict[str, str]:
    return {
        "master_of_record": record.master_of_record,
        "term": str(record.term),
        "reason": record.reason,
    }


def _drops_audit(dropped: facts_pb2.DroppedEvents) -> audit_pb2.AuditRecord:
    resource = f"domains/{dropped.domain}"
    if not dropped.count:
        message = "all events that were dropped from the log have come back"
        return audit_pb2.AuditRecord(action="events.recovered", resource=resource, message=message)
    examples = {
        f"event.{n:02}": set_back.format_dropped_event(each)
        for n, each in enumerate(dropped.events, 1)
    }
    return audit_pb2.AuditRecord(
        action="events.dropped",
        resource=resource,
        reason="EVENTS_DROPPED",
        message="events were dropped after a restore; they are lost unless their writer appends them again",
        details={"count": set_back.format_dropped_count(dropped), **examples},
    )


def _conflict_audit(record: facts_pb2.ConflictRecord) -> audit_pb2.AuditRecord:
    winner = next((f"{s.controller}:{s.sequence}" for s in record.siblings if s.winner), "")
    left_out = sum(1 for sibling in record.siblings if not sibling.event)
    details = {
        "conflict": record.conflict_id,
        "aspect": record.aspect,
        "siblings": str(len(record.siblings)),
        "winner": winner,
    }
    winners = sorted({each.controller for each in record.siblings if each.winner})
    losers = sorted({each.controller for each in record.siblings if not each.winner})
    message = f"the value of {', '.join(winners)} won over {', '.join(losers)}"
    if reason := recorded_win_reason(record.siblings):
        details["why"] = WIN_EXPLANATIONS[reason]
        is_later = reason == conflict_pb2.WIN_REASON_LATER_WRITE
        message += " by last-write-wins" if is_later else f" because {details['why']}"
    if left_out:
        details["values_left_out"] = str(left_out)
    return audit_pb2.AuditRecord(
        action="conflict.recorded",
        resource=f"domains/{record.domain}/{record.subject}",
        message=message,
        origin=audit_pb2.AUDIT_ORIGIN_CONFLICT,
        details=details,
    )
