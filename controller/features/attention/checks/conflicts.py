"""Concurrent values, and controllers that disagree about authority."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, Tracker, domain_check
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import (
    Facts,
    committed_state,
    effective_ms,
    exists,
    get_authority_table,
    get_conflict_ledger,
)
from controller.fleet.pending_audit import SUPERSEDED_WRITE
from federation.events.aspects import (
    AUTHORITY,
    CONFLICT,
    DESIRED_STATE,
    EXISTENCE,
    LIFECYCLE,
    PLACEMENT,
    POLICY,
)
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, aspect_by_name
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.state import AuditItem
from souverix.v1 import attention_pb2, audit_pb2

CONFLICT_OPEN = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONFLICT_OPEN,
    weight=12,
    title="Changes to {id} are in conflict",
    group="{count} conflicts are open in {domain}",
    group_step="get conflicts --domain {domain} --open",
)
AUTHORITY_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_AUTHORITY_MISMATCH,
    weight=30,
    title="Controllers have disagreed on who decides in {domain}",
    group="{count} authority mismatches exist in {domain}",
    group_step="describe domain {domain}",
)

#: Severity of a conflict by aspect. These aspects decide more than one value: where a node lives, or what governs many
#: nodes. Conflicts in all others are of low severity.
CONFLICT_SEVERITIES: Final = {
    PLACEMENT: Severity.HIGH,
    EXISTENCE: Severity.HIGH,
    POLICY: Severity.MEDIUM,
    DESIRED_STATE: Severity.MEDIUM,
    LIFECYCLE: Severity.MEDIUM,
}


def check_conflict(facts: Facts, key: Key) -> CheckResult:
    """Finds the conflict of a key. Only recorded conflicts count: others have no id to refer to yet."""
    conflicts = get_conflict_ledger(facts)
    conflict_id = conflicts.open_keys.get(key)
    recorded = conflicts.recorded.get(conflict_id) if conflict_id is not None else None
    if conflict_id is None or recorded is None:
        return CheckResult()
    writes = facts.siblings(key)
    kind, severity = CONFLICT_OPEN, CONFLICT_SEVERITIES.get(key.aspect, Severity.LOW)
    step = f"souverixctl describe conflict {conflict_id}"
    if key.aspect == EXISTENCE:
        # The value "exists" may come from the controller that noticed the change, so its writer is not named.
        deleted_at = _writers(write for write in writes if not write.body_as(EXISTENCE).exists)
        deleted = f"deleted at {deleted_at}, and " if deleted_at else ""
        outcome = "it exists" if exists(facts, key.domain, key.subject) else "it is deleted"
        message = f"{key.subject} was {deleted}changed or created concurrently; {outcome}"
    elif key.aspect == AUTHORITY:
        kind, severity = AUTHORITY_MISMATCH, Severity.CRITICAL
        masters = " and ".join(
            sorted({write.body_as(AUTHORITY).master_of_record for write in writes})
        )
        winner = facts.winner(key)
        master = winner.body_as(AUTHORITY).master_of_record if winner is not None else ""
        message = f"{masters} were each declared master-of-record; {master} rules"
        step = f"souverixctl describe domain {key.domain}"
    else:
        message = f"{_writers(writes)} wrote {key.aspect} of {key.subject} concurrently; one value is in force"
    since_ms, subject = hlc_to_ms(recorded[1].stamp), f"conflicts/{conflict_id}"
    nodes = int(key.subject.startswith("nodes/"))
    about = key.subject.rpartition("/")[2]
    condition = Condition(
        kind, key.domain, subject, severity, since_ms, message, step, nodes=nodes, about=about
    )
    return CheckResult((condition,))


def _writers(writes: Iterable[Write]) -> str:
    return " and ".join(sorted({write.origin.controller for write in writes}))


class OpenConflicts(Tracker):
    """Its sources are keys, with NUL between their parts."""

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts)
        self._open_keys: set[Key] = set()

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        """See `Tracker.touched`."""
        conflicts = get_conflict_ledger(self.facts)
        for key in applied.of(CONFLICT):
            recorded = conflicts.recorded.get(key.subject.partition("/")[2])
            if recorded is not None:
                yield "\0".join(recorded[0])
        if conflicts.open_keys or self._open_keys:
            for key in applied.keys:
                if key in conflicts.open_keys or key in self._open_keys:
                    yield "\0".join(key)

    def everything(self) -> Iterable[str]:
        """See `Tracker.everything`."""
        return map("\0".join, list(get_conflict_ledger(self.facts).open_keys))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """See `Tracker.evaluate`."""
        domain, subject, aspect = source.split("\0")
        key = Key(domain, subject, aspect_by_name(aspect))
        if key in get_conflict_ledger(self.facts).open_keys:
            self._open_keys.add(key)
        else:
            self._open_keys.discard(key)
        return check_conflict(self.facts, key)


#: Masters whose late writes are tracked. The audit log has all of them.
MAX_LATE_WRITERS = 1024

#: This text is in every audit entry about a late write of a superseded master.
_SUPERSEDED = SUPERSEDED_WRITE.encode()


def check_late_write(context: CheckContext, domain: str, write: Write) -> CheckResult:
    """Checks an audit entry in `domain` for a superseded master that went on writing. Only time ends the item."""
    record: audit_pb2.AuditRecord = write.body()
    since_ms = hlc_to_ms(write.stamp)
    end_ms = since_ms + int(context.limits.outcome_shown_for_s * 1000)
    controller = record.details["controller"]
    if record.action != SUPERSEDED_WRITE or not controller or context.now_ms >= end_ms:
        return CheckResult()
    if context.now_ms < since_ms:  # The clock of its writer is ahead, or this is about a past time.
        return CheckResult(requeue_at_ms=since_ms)
    domain = record.details["domain"] or domain
    condition = Condition(
        AUTHORITY_MISMATCH,
        domain,
        f"controllers/{controller}",
        Severity.MEDIUM,
        since_ms,
        f"{controller} wrote as master-of-record after its term had ended, last {record.details['last']}",
        f"souverixctl describe domain {domain}",
    )
    return CheckResult((condition,), end_ms)


class LateWrites(Tracker):
    """Its sources are superseded masters, "{domain}/{controller}". It remembers the last audit entry about each."""

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts)
        self._entries: dict[str, AuditItem] = {}

    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        """See `Tracker.touched`."""
        return self._note(applied.audits)

    def everything(self) -> Iterable[str]:
        """See `Tracker.everything`."""
        return self._note(list(committed_state(self.facts).audits))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """See `Tracker.evaluate`."""
        entry = self._entries.get(source)
        if entry is None:
            return CheckResult()
        result = check_late_write(context, entry.stream.domain, entry.write)
        if not result.conditions:
            del self._entries[source]
        return result

    def _note(self, entries: Iterable[AuditItem]) -> Iterator[str]:
        for entry in entries:
            if _SUPERSEDED in entry.raw:
                details = entry.write.body().details
                source = f"{details['domain'] or entry.stream.domain}/{details['controller']}"
                if source in self._entries or len(self._entries) < MAX_LATE_WRITERS:
                    self._entries[source] = entry
                    yield source


AUTHORITY_TRANSFER_PENDING = AttentionKind(
    attention_pb2.ATTENTION_KIND_AUTHORITY_TRANSFER_PENDING,
    weight=8,
    title="The hand-over of {domain} is not complete",
    group="{count} transfers of authority are pending in {domain}",
    group_step="federation topology",
)


@domain_check()
def check_transfer(context: CheckContext, domain: str) -> CheckResult:
    """Finds a planned transfer of a domain's authority that is stuck."""
    record = get_authority_table(context.facts).records.get(domain)
    key = Key(domain, f"domains/{domain}", AUTHORITY)
    write = context.facts.winner(key)
    if record is None or write is None or not record.next_master:
        return CheckResult()
    since_ms = effective_ms(context.facts, key, write)
    due_ms = since_ms + int(context.limits.transfer_pending_after_s * 1000)
    if context.now_ms < due_ms:
        return CheckResult(requeue_at_ms=due_ms)
    condition = Condition(
        AUTHORITY_TRANSFER_PENDING,
        domain,
        key.subject,
        Severity.MEDIUM,
        since_ms,
        f"{record.master_of_record} has not handed over to {record.next_master}; meanwhile nobody writes",
        f"souverixctl federation transfer-authority {domain} --to {record.next_master} --force --reason TEXT",
    )
    return CheckResult((condition,))
