"""Records log rollbacks, in which a controller's log is replaced by an older copy.

Restoring a backup rolls the log back once. A cloned controller running alongside the original causes repeated
rollbacks, so the record counts repeats and the controller backs off exponentially.
"""

import shlex
from collections.abc import Iterator
from copy import deepcopy

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.state_view import StateView, committed_state, get_authority_table
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Identity, Key
from federation.state.dropped_events import MAX_NAME_LENGTH, MAX_TRACKED_EVENTS
from federation.state.recovery import find_last_restore, is_valid_restore_record, rollback_record_key
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2

#: A rollback is a repeat if it happens within this time of the previous rollback.
REPEAT_WINDOW_MS = 3_600_000

#: Number of repeats that a single restore can legitimately cause: one when the controller discovers lost events, and
#: more when forked events are dropped.
MAX_REPEATS_PER_RESTORE = 4

#: Maximum backoff before a controller starts a new incarnation. Each incarnation creates new streams on every peer.
MAX_PAUSE_S = 60.0

#: How long after the end of its recovery a restore counts as recent: 30 days.
RECENT_RESTORE_MS = 30 * 86_400_000

#: The end of the year 9999. A faulty clock can produce later timestamps, which cannot be formatted.
_LAST_SECOND = 253_402_300_799


def get_latest_record(state_view: StateView, domain: str) -> records_pb2.LogRolledBack | None:
    """Returns the latest restore record of a domain's controller, or None.

    A record recovered from a peer is concurrent with the current record. The higher incarnation wins, because a
    restored host's clock may be wrong. The result carries the highest key epoch of all records.
    """
    authority = get_authority_table(state_view).records.get(domain)
    records = list(_iter_records(state_view, domain, authority.controller)) if authority else []
    if not records:
        return None
    newest_record = deepcopy(max(records, key=lambda record: record.incarnation))
    newest_record.key_epoch = max(record.key_epoch for record in records)
    return newest_record


def list_unfinished_records(state_view: StateView, domain: str) -> list[records_pb2.LogRolledBack]:
    """Returns the restore records of a domain's controller that are newer than its last finished recovery.

    There are several if a restore has lost the record of an earlier restore.
    """
    authority = get_authority_table(state_view).records.get(domain)
    records = list(_iter_records(state_view, domain, authority.controller)) if authority else []
    finished_incarnation = max((record.incarnation for record in records if record.HasField("end_time")), default="")
    return [record for record in records if record.incarnation > finished_incarnation]


def has_recent_restore(state_view: StateView, domain: str, now_ms: int) -> bool:
    """Returns whether a domain's controller was restored so recently that it reports the writes of revoked users."""
    restore = get_latest_record(state_view, domain)
    if restore is None or not restore.HasField("start_time"):
        return False
    return not restore.HasField("end_time") or now_ms < restore.end_time.ToMilliseconds() + RECENT_RESTORE_MS


def _iter_records(state_view: StateView, domain: str, controller: str) -> Iterator[records_pb2.LogRolledBack]:
    """Yields a controller's restore records, without the claims that could affect its replacement.

    A record for a later incarnation would keep that incarnation out of recovery mode.
    """
    for write in state_view.siblings(rollback_record_key(domain, controller)):
        if is_valid_restore_record(write, controller):
            record, incarnation = write.body(), write.origin.incarnation
            restrictions = committed_state(state_view).validity.restrictions
            if incarnation <= restrictions.revoked_incarnation(controller):
                record.key_epoch = min(record.key_epoch, _LAST_SECOND * 1000)
                record.repeats = 0
            yield record


def restored_incarnation(state_view: StateView, domain: str) -> str:
    """Returns the incarnation started by the latest recorded restore of a domain's controller, or ""."""
    record = get_latest_record(state_view, domain)
    return record.incarnation if record is not None else ""


def has_unrecorded_restore(state_view: StateView, identity: Identity) -> bool:
    """Returns whether a controller has started a new incarnation after a restore, but has not yet recorded the
    restore.
    """
    state = committed_state(state_view)
    restore_incarnation = find_last_restore(state, identity)
    if not restore_incarnation:
        return False
    records = _iter_records(state_view, identity.domain, identity.controller)
    is_in_tree = state.authority.get_path(identity.domain) is not None
    return is_in_tree and all(record.incarnation < restore_incarnation for record in records)


def build_rollback_record(
    state_view: StateView, domain: str, incarnation: str, now_ms: int
) -> records_pb2.LogRolledBack:
    """Builds the rollback record for a controller that is starting a new incarnation.

    Args:
        state_view: The replicated state, which may contain a previous rollback record.
        domain: The controller's domain.
        incarnation: The new incarnation.
    """
    record = records_pb2.LogRolledBack(incarnation=incarnation)
    record.time.FromMilliseconds(now_ms)
    record.start_time.CopyFrom(record.time)
    if (previous_record := get_latest_record(state_view, domain)) is not None:
        record.key_epoch = previous_record.key_epoch
        if not previous_record.HasField("end_time"):
            record.start_time.CopyFrom(previous_record.start_time)
        if now_ms - previous_record.time.ToMilliseconds() < REPEAT_WINDOW_MS:
            record.repeats = previous_record.repeats + 1
    return record


def pause_s(state: FederationState, key: Key[records_pb2.LogRolledBack]) -> float:
    """Returns how many seconds to wait before starting the next incarnation.

    The backoff slows two clones that keep rolling each other back to one rollback per minute.
    """
    previous_write = state.winner(key)
    excess_repeats = previous_write.body().repeats - MAX_REPEATS_PER_RESTORE if previous_write is not None else 0
    return min(MAX_PAUSE_S, 2.0 ** min(excess_repeats, MAX_PAUSE_S)) if excess_repeats > 0 else 0.0


def format_dropped_event(event: records_pb2.DroppedEvent) -> str:
    """Describes a dropped event so that an operator can redo the change."""
    write_time = Timestamp(seconds=min(hlc_to_ms(event.hlc) // 1000, _LAST_SECOND))
    request = f", request {event.request_id}" if event.request_id else ""
    summary = f" ({event.summary[:MAX_NAME_LENGTH]})" if event.summary else ""
    return (
        f"{event.aspect} of {event.subject}{summary}, by {event.principal} at {event.controller}, "
        f"{write_time.ToJsonString()}{request}"
    )


def may_name_events(state_view: StateView, domain: str, drop_record: records_pb2.DroppedEvents) -> bool:
    """Returns whether a report in `domain` may name its events. The domain's users may not read an ancestor's."""
    return drop_record.domain not in (get_authority_table(state_view).get_path(domain) or ())[:-1]


def format_omissions(drop_record: records_pb2.DroppedEvents, reporter: str, *, is_named: bool) -> str:
    """Returns sentences to append to a report, which say where to find the writes that it omits, if there are any."""
    command = f"`souverixctl get event-log --domain {shlex.quote(drop_record.domain)} --limit 0`"
    text = ""
    if drop_record.truncated or not is_named:
        omitted = "the oldest writes" if is_named else "the details of an upstream domain"
        text += f". This report omits {omitted}; see the VOID events in {command} at {reporter}"
    if drop_record.late_batch_limit_reached:
        text += (
            ". The limit on batches that arrive after a revocation was reached; to list later writes, "
            f"run {command} at the revoked controller"
        )
    return text


def format_dropped_count(drop_record: records_pb2.DroppedEvents) -> str:
    """Formats the number of dropped events for display."""
    return f"{drop_record.count} or more" if drop_record.count >= MAX_TRACKED_EVENTS else str(drop_record.count)
