"""Builds the API messages for recorded conflicts and automatic merges."""

from collections.abc import Iterator

from google.protobuf import json_format

from controller.fleet.conflicts import find_field_win_reason, find_merge_win_reason, format_field, list_controllers
from controller.fleet.state_view import StateView, committed_state, get_conflict_ledger, timestamp
from federation.events.aspects import CONFLICT
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.events.merge import WIN_EXPLANATIONS, Rank
from federation.fields.join import FieldMerge, merge_fields
from federation.fields.values import conflicting_writes
from federation.state.conflicts import (
    MAX_RECORDED_FIELDS,
    build_conflict_values,
    format_value_event_name,
    get_recorded_win_reason,
)
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.unknown_fields import format_paths, iter_unknown
from souverix.v1 import conflict_pb2


def get_conflict_state(state_view: StateView, conflict_id: str) -> conflict_pb2.ConflictState:
    """Returns whether a recorded conflict is open or resolved."""
    conflicts = get_conflict_ledger(state_view)
    key, _ = conflicts.recorded[conflict_id]
    is_open = conflicts.open_keys.get(key) == conflict_id
    return conflict_pb2.CONFLICT_STATE_OPEN if is_open else conflict_pb2.CONFLICT_STATE_RESOLVED


def read_full_record(state_view: StateView, conflict_id: str) -> records_pb2.ConflictRecord:
    """Returns a conflict's record, with the content of its values unless that has been evicted."""
    key, write = get_conflict_ledger(state_view).recorded[conflict_id]
    records = committed_state(state_view).table.peek(key.domain, write.subject).get(CONFLICT, ())
    return next((record for record in records if record.dot == write.dot), write).body_as(CONFLICT)


def build_conflict_message(state_view: StateView, conflict_id: str) -> conflict_pb2.Conflict:
    """Builds the API message for a recorded conflict."""
    key, write = get_conflict_ledger(state_view).recorded[conflict_id]
    is_globally_named = key.subject.startswith(("nodes/", "domains/"))
    conflict = conflict_pb2.Conflict(
        name=f"conflicts/{conflict_id}",
        domain=key.domain,
        resource=key.subject if is_globally_named else f"domains/{key.domain}/{key.subject}",
        aspect=key.aspect,
        state=get_conflict_state(state_view, conflict_id),
        record_time=timestamp(hlc_to_ms(write.hlc)),
    )
    if conflict.state == conflict_pb2.CONFLICT_STATE_OPEN:
        _describe_open(conflict, state_view, key)
    else:
        _describe_resolved(conflict, state_view, key, read_full_record(state_view, conflict_id))
    conflict.win_explanation = WIN_EXPLANATIONS.get(conflict.win_reason, "")
    return conflict


def _describe_open(conflict: conflict_pb2.Conflict, state_view: StateView, key: Key) -> None:
    """Describes the key's current values, because a cap or a transfer may have changed the recorded winner."""
    siblings, rank = state_view.siblings(key), committed_state(state_view).rank
    values = build_conflict_values(key, conflicting_writes(key, siblings, rank), rank)
    conflict.values.extend(_build_value_message(state_view, key, value) for value in values)
    if merge := merge_fields(key, siblings, rank):
        conflict.win_reason = find_merge_win_reason(key, merge, rank)
        conflict.fields.extend(_iter_field_messages(key, merge, rank))
        conflict.violation = merge.violation.message if merge.violation else ""
    else:
        conflict.win_reason = get_recorded_win_reason(values)


def _iter_field_messages(key: Key, merge: FieldMerge, rank: Rank) -> Iterator[conflict_pb2.ConflictField]:
    conflicts = {conflict.path: conflict for conflict in merge.conflicts}
    for path in merge.paths[:MAX_RECORDED_FIELDS]:
        message = conflict_pb2.ConflictField(field=format_field(key.aspect, path))
        if conflict := conflicts.get(path):
            message.winning_controller = conflict.winner.origin.controller if conflict.winner else ""
            message.overruled_controllers.extend(list_controllers(conflict.overruled))
            message.win_reason = find_field_win_reason(key, conflict, rank)
        yield message


def _describe_resolved(
    conflict: conflict_pb2.Conflict, state_view: StateView, key: Key, record: records_pb2.ConflictRecord
) -> None:
    conflict.values.extend(_build_value_message(state_view, key, value) for value in record.siblings)
    conflict.fields.extend(conflict_pb2.ConflictField(field=f"{key.aspect}.{field}") for field in record.fields)
    conflict.merged, conflict.violation = record.merged, record.violation
    if record.merged:
        for value in conflict.values:
            value.winner = False
    elif record.protected:
        conflict.win_reason = conflict_pb2.WIN_REASON_PROTECTION
    elif not record.violation:
        conflict.win_reason = get_recorded_win_reason(record.siblings)


def _build_value_message(
    state_view: StateView, key: Key, recorded_value: records_pb2.RecordedValue
) -> conflict_pb2.ConflictValue:
    value = conflict_pb2.ConflictValue(
        principal=recorded_value.principal,
        controller=recorded_value.controller,
        sequence=recorded_value.sequence,
        winner=recorded_value.winner,
        unconfirmed=recorded_value.unconfirmed,
        event=format_value_event_name(key.domain, key.aspect, recorded_value),
    )
    if recorded_value.effective_hlc:
        value.write_time.CopyFrom(timestamp(hlc_to_ms(recorded_value.effective_hlc)))
    event = _find_event(state_view, key, recorded_value)
    if event.WhichOneof("body") == key.aspect:
        body = getattr(event, key.aspect)
        remove_invalid(body)
        value.value.SetInParent()  # Distinguishes an empty value from an unknown one.
        value.value.update(json_format.MessageToDict(body, preserving_proto_field_name=True))
        if unknown_paths := format_paths(iter_unknown(body, enums=False)):
            value.value["fields_from_newer_release"] = unknown_paths
    return value


def _find_event(state_view: StateView, key: Key, recorded_value: records_pb2.RecordedValue) -> event_pb2.Event:
    """Finds a value's event in the conflict record or among the current writes. Returns an empty event if not found."""
    raw_events = (write.raw for write in state_view.siblings(key) if is_same_write(write, recorded_value))
    return event_pb2.Event.FromString(recorded_value.event or next(raw_events, b""))


def is_same_write(write: Write, recorded_value: records_pb2.RecordedValue) -> bool:
    """Returns whether a value in a conflict record identifies `write`."""
    event_id = (*write.origin, write.sequence)
    return event_id == (recorded_value.controller, recorded_value.incarnation, recorded_value.sequence)
