"""Detects open conflicts, disagreements about the master-of-record, and stuck authority transfers."""

from collections.abc import Iterable, Iterator
from typing import Final

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker, domain_check
from controller.fleet.assignment.redundancy_groups import find_group_rule
from controller.fleet.attention.rules import Severity
from controller.fleet.audit.changes import truncate_value
from controller.fleet.conflicts import list_controllers, summarize_fields
from controller.fleet.pending_audit import SUPERSEDED_WRITE
from controller.fleet.state_view import (
    StateView,
    committed_state,
    exists,
    get_authority_table,
    get_conflict_ledger,
    get_effective_ms,
)
from federation.events.aspects import AUTHORITY, CONFLICT, DOMAIN_SPEC, EXISTENCE, NODE_SPEC, PLACEMENT
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, aspect_by_name
from federation.events.identifiers import Key
from federation.fields.documents import STAMPED_ASPECTS, iter_differences, to_document
from federation.fields.join import FieldMerge, merge_fields
from federation.state.applied import AppliedCommit
from federation.state.state import AuditItem
from souverix.v1 import attention_pb2, audit_pb2

CONFLICT_OPEN = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONFLICT_OPEN,
    weight=12,
    title="Changes to {id} are in conflict",
    group_title="{count} conflicts are open in {domain}",
    group_next_step="get conflicts --domain {domain} --open",
)
AUTHORITY_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_AUTHORITY_MISMATCH,
    weight=30,
    title="Controllers disagreed on the master-of-record for {domain}",
    group_title="{count} authority mismatches exist in {domain}",
    group_next_step="describe domain {domain}",
)

#: The fields that only describe a resource. All other fields of the kinds that merge by field reach a node, or protect
#: the fleet.
_DESCRIPTIVE_FIELDS: Final = frozenset({"display_name", "kind", "labels", "reason", "region", "zone"})


def check_conflict(state_view: StateView, key: Key) -> CheckResult:
    """Checks a key for an open conflict.

    Conflicts that have not been recorded yet are skipped, because users cannot look them up.
    """
    conflicts = get_conflict_ledger(state_view)
    conflict_id = conflicts.open_keys.get(key)
    recorded_conflict = conflicts.recorded.get(conflict_id) if conflict_id is not None else None
    if conflict_id is None or recorded_conflict is None:
        return CheckResult()
    writes = state_view.siblings(key)
    merge = merge_fields(key, writes, committed_state(state_view).rank)
    kind, severity = (
        CONFLICT_OPEN,
        Severity.HIGH if _affects_node_or_protection(state_view, key, merge) else Severity.LOW,
    )
    next_step = f"souverixctl describe conflict {conflict_id}"
    if key.aspect == EXISTENCE:
        # Omit the writer of the "exists" value, which may only be the controller that detected the concurrent change.
        deleted_by = _format_writers(write for write in writes if not write.body_as(EXISTENCE).exists)
        deletion_clause = f"deleted by {deleted_by} and " if deleted_by else ""
        outcome = "it still exists" if exists(state_view, key.domain, key.subject) else "it is now deleted"
        message = f"{key.subject} was concurrently {deletion_clause}modified or created; {outcome}"
    elif key.aspect == AUTHORITY:
        kind, severity = AUTHORITY_MISMATCH, Severity.CRITICAL
        claimants = " and ".join(sorted({write.body_as(AUTHORITY).master_of_record for write in writes}))
        winner = state_view.winner(key)
        master_of_record = winner.body_as(AUTHORITY).master_of_record if winner is not None else ""
        message = f"{claimants} were each declared master-of-record; {master_of_record} takes precedence"
        next_step = f"souverixctl describe domain {key.domain}"
    elif merge:
        fields = summarize_fields(key.aspect, merge.paths)
        outcome = "only one value is in effect"
        if merge.violation:
            outcome = f"the merged value is invalid: {truncate_value(merge.violation.message)}"
        elif any(conflict.is_protection for conflict in merge.conflicts):
            outcome = "the more protective value is in effect"
        message = f"{_format_writers(merge.sides)} concurrently changed {fields} of {key.subject}; {outcome}"
    else:
        message = (
            f"{_format_writers(writes)} concurrently changed the {key.aspect} of {key.subject}; only one value "
            "is in effect"
        )
    since_ms, subject = hlc_to_ms(recorded_conflict[1].hlc), f"conflicts/{conflict_id}"
    nodes = int(key.subject.startswith("nodes/"))
    display_id = key.subject.rpartition("/")[2]
    condition = Condition(
        kind, key.domain, subject, severity, since_ms, message, next_step, nodes=nodes, about=display_id
    )
    return CheckResult((condition,))


def _affects_node_or_protection(state_view: StateView, key: Key, merge: FieldMerge | None) -> bool:
    """Returns whether an open conflict is about more than descriptions. `merge` is None if whole values conflict."""
    if key.aspect not in STAMPED_ASPECTS:
        return key.aspect in (PLACEMENT, EXISTENCE)
    if merge:
        paths = list(merge.paths)
    else:
        first, *others = (to_document(write.body()) for write in state_view.siblings(key))
        paths = [path for other in others for path, _, _ in iter_differences(first, other)]
    if (
        key.aspect == NODE_SPEC
        and (rule := find_group_rule(state_view, key.domain))
        and ("labels", rule.label) in paths
    ):
        return True
    return any(path[0] not in _DESCRIPTIVE_FIELDS and (key.aspect, path[0]) != (DOMAIN_SPEC, "tags") for path in paths)


def _format_writers(writes: Iterable[Write]) -> str:
    return " and ".join(list_controllers(writes))


class ConflictTracker(Tracker):
    """Tracks open conflicts. A source is a key's domain, subject and aspect, separated by NUL characters."""

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        self._open_keys: set[Key] = set()

    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the encoded keys whose conflict status a commit may have changed."""
        conflicts = get_conflict_ledger(self.state_view)
        for key in applied.select_keys(CONFLICT):
            recorded_conflict = conflicts.recorded.get(key.subject.partition("/")[2])
            if recorded_conflict is not None:
                yield "\0".join(recorded_conflict[0])
        if conflicts.open_keys or self._open_keys:
            for key in applied.keys:
                if key in conflicts.open_keys or key in self._open_keys:
                    yield "\0".join(key)

    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Returns the encoded keys of all open conflicts."""
        return map("\0".join, list(get_conflict_ledger(self.state_view).open_keys))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks the key encoded in `source` for an open conflict."""
        domain, subject, aspect = source.split("\0")
        key = Key(domain, subject, aspect_by_name(aspect))
        if key in get_conflict_ledger(self.state_view).open_keys:
            self._open_keys.add(key)
        else:
            self._open_keys.discard(key)
        return check_conflict(self.state_view, key)


#: Maximum number of former masters-of-record whose late writes are tracked. The audit log records all late writes.
MAX_LATE_WRITERS = 1024

#: Matches serialized audit entries about late writes, so that other entries need not be parsed.
_SUPERSEDED = SUPERSEDED_WRITE.encode()


def check_late_write(context: CheckContext, domain: str, write: Write) -> CheckResult:
    """Checks whether an audit entry in `domain` reports a write by a superseded master-of-record.

    The resulting item expires after a fixed time.
    """
    record: audit_pb2.AuditRecord = write.body()
    since_ms = hlc_to_ms(write.hlc)
    end_ms = since_ms + int(context.limits.outcome_shown_for_s * 1000)
    controller = record.details["controller"]
    if record.action != SUPERSEDED_WRITE or not controller or context.now_ms >= end_ms:
        return CheckResult()
    if context.now_ms < since_ms:  # The writer's clock is ahead, or this is a point-in-time query.
        return CheckResult(requeue_at_ms=since_ms)
    domain = record.details["domain"] or domain
    condition = Condition(
        AUTHORITY_MISMATCH,
        domain,
        f"controllers/{controller}",
        Severity.MEDIUM,
        since_ms,
        f"{controller} wrote as master-of-record after its authority term had ended (latest write: "
        f"{record.details['last']})",
        f"souverixctl describe domain {domain}",
    )
    return CheckResult((condition,), end_ms)


class LateWriteTracker(Tracker):
    """Tracks the latest late-write audit entry per former master-of-record. A source is "{domain}/{controller}"."""

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        self._entries: dict[str, AuditItem] = {}

    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Records the late writes reported in a commit, and returns their "{domain}/{controller}" keys."""
        return self._record_entries(applied.audits)

    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Records the late writes in the retained audit entries, and returns their "{domain}/{controller}" keys."""
        return self._record_entries(list(committed_state(self.state_view).audits))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks whether a former master-of-record recently wrote after its authority term had ended."""
        entry = self._entries.get(source)
        if entry is None:
            return CheckResult()
        result = check_late_write(context, entry.stream.domain, entry.write)
        if not result.conditions:
            del self._entries[source]
        return result

    def _record_entries(self, entries: Iterable[AuditItem]) -> Iterator[str]:
        """Stores the audit entries about writes by a superseded master-of-record, and yields their keys."""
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
    title="Authority transfer for {domain} is still pending",
    group_title="{count} authority transfers are pending in {domain}",
    group_next_step="federation status",
)


@domain_check()
def check_transfer(context: CheckContext, domain: str) -> CheckResult:
    """Checks whether a domain's planned authority transfer has been pending for too long."""
    record = get_authority_table(context.state_view).records.get(domain)
    key = Key(domain, f"domains/{domain}", AUTHORITY)
    write = context.state_view.winner(key)
    if record is None or write is None or not record.next_master:
        return CheckResult()
    since_ms = get_effective_ms(context.state_view, key, write)
    due_ms = since_ms + int(context.limits.transfer_pending_after_s * 1000)
    if context.now_ms < due_ms:
        return CheckResult(requeue_at_ms=due_ms)
    condition = Condition(
        AUTHORITY_TRANSFER_PENDING,
        domain,
        key.subject,
        Severity.MEDIUM,
        since_ms,
        f"{record.master_of_record} has not transferred authority to {record.next_master}; writes are "
        "blocked until the transfer completes",
        f"souverixctl federation transfer-authority {domain} --to {record.next_master} --force --reason TEXT",
    )
    return CheckResult((condition,))
