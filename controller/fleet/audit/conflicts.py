"""Builds the audit entries for conflicts and automatic merges."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from controller.fleet.audit.changes import Change, changes_between, truncate_value
from controller.fleet.audit.entries import add_changes
from controller.fleet.conflicts import find_field_win_reason, find_merge_win_reason, list_controllers, summarize_fields
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import WIN_EXPLANATIONS, Rank
from federation.fields.documents import Path
from federation.fields.join import FieldMerge, merge_fields
from federation.state.conflicts import UnrecordedConflict, format_value_event_name, get_recorded_win_reason
from souverix.internal.v1 import records_pb2
from souverix.v1 import audit_pb2, conflict_pb2


def build_conflict_entry(
    conflict: UnrecordedConflict, record: records_pb2.ConflictRecord, rank: Rank
) -> audit_pb2.AuditRecord:
    """Returns the audit entry for a conflict's `record`. Its changes lead from each side's value to the outcome."""
    key = conflict.key
    entry = audit_pb2.AuditRecord(
        action="conflict.merged" if record.merged else "conflict.recorded",
        resource=f"domains/{record.domain}/{record.subject}",
        origin=audit_pb2.AUDIT_ORIGIN_CONFLICT,
        details={"conflict": record.conflict_id, "aspect": record.aspect, "siblings": str(len(record.siblings))},
    )
    dots = (Dot(Origin(value.controller, value.incarnation), value.sequence) for value in record.siblings)
    writes: Sequence[Write] = [conflict.siblings[dot] for dot in dots if dot in conflict.siblings]
    merge = merge_fields(key, tuple(conflict.siblings.values()), rank) if record.merged or record.fields else None
    if record.merged:
        controllers = sorted({value.controller for value in record.siblings})
        entry.message = f"the changes of {' and '.join(controllers)} were merged"
    elif merge and merge.sides:
        writes = merge.sides
        _explain_fields(entry, key, merge, rank)
    else:
        _explain_whole_value(entry, record)
    if not record.merged:
        names = (format_value_event_name(key.domain, key.aspect, value) for value in record.siblings if value.winner)
        entry.details["winner"] = next(names, "")
    if omitted_count := sum(1 for value in record.siblings if not value.event):
        entry.details["values_omitted"] = str(omitted_count)
    entry.details["principals"] = truncate_value(", ".join(write.principal for write in writes))
    if writes:
        outcome = (merge.value if merge else writes[0]).body()
        add_changes(entry, _iter_changes(key, writes, outcome))
    return entry


def _iter_changes(key: Key, writes: Sequence[Write], outcome: Any) -> Iterator[Change]:
    """Yields the changes from each side to `outcome`. If a field changes differently on two sides, it names them."""
    sides_by_change: defaultdict[Change, list[Write]] = defaultdict(list)
    for write in writes:
        for change in changes_between(key.aspect, write.body(), outcome):
            sides_by_change[change].append(write)
    labels = {change: ", ".join(list_controllers(sides)) for change, sides in sides_by_change.items()}
    labels_by_field: defaultdict[str, set[str]] = defaultdict(set)
    for (field, _, _), label in labels.items():
        labels_by_field[field].add(label)
    for (field, old, new), label in labels.items():
        yield field, f"{old or '(none)'} (at {label})" if len(labels_by_field[field]) > 1 else old, new


def _explain_whole_value(entry: audit_pb2.AuditRecord, record: records_pb2.ConflictRecord) -> None:
    winners = sorted({value.controller for value in record.siblings if value.winner})
    losers = sorted({value.controller for value in record.siblings if not value.winner})
    reason = get_recorded_win_reason(record.siblings)
    entry.message = f"the value of {', '.join(winners)} won over {', '.join(losers)}{_format_reason(reason)}"
    if reason:
        entry.details["why"] = WIN_EXPLANATIONS[reason]


def _explain_fields(entry: audit_pb2.AuditRecord, key: Key, merge: FieldMerge, rank: Rank) -> None:
    paths_by_outcome: defaultdict[str, list[Path]] = defaultdict(list)
    for conflict in merge.conflicts:
        winner = f"the value of {conflict.winner.origin.controller}" if conflict.winner else "an empty value"
        losers = ", ".join(list_controllers(conflict.overruled))
        reason_clause = _format_reason(find_field_win_reason(key, conflict, rank))
        paths_by_outcome[f"{winner} won over {losers}{reason_clause}"].append(conflict.path)
    clauses = [
        f"in {summarize_fields(key.aspect, paths)}, {outcome}" if len(paths_by_outcome) > 1 else outcome
        for outcome, paths in paths_by_outcome.items()
    ]
    if merge.violation:
        clauses.append(f"the merged value is invalid: {truncate_value(merge.violation.message)}")
    entry.message = "; ".join(clauses)
    entry.details["fields"] = summarize_fields(key.aspect, merge.paths)
    if reason := find_merge_win_reason(key, merge, rank):
        entry.details["why"] = WIN_EXPLANATIONS[reason]


def _format_reason(reason: conflict_pb2.WinReason) -> str:
    if reason == conflict_pb2.WIN_REASON_LATER_WRITE:
        return " by last-write-wins"
    return f" because {WIN_EXPLANATIONS[reason]}" if reason else ""
