"""Records each time a controller's log was set back, that is, replaced by an older state of itself.

A restored backup sets the log back once. A copy of the controller that runs beside the original sets it back again and
again. So the record counts repeats, and the controller waits longer after each one.
"""

from __future__ import annotations

from copy import deepcopy

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.facts import Facts, authority_in, state_of
from federation.events.aspects import LOG_ROLLED_BACK
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Identity, Key, Lane
from federation.rules.bounds import INCARNATIONS_PER_BLOCK
from federation.state.dropped_events import MAX_TRACKED_EVENTS
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2

#: A record counts as a repeat if the previous one is at most this old.
REPEAT_WINDOW_MS = 3_600_000

#: Repeats that the repair after one restore can cause: one when the controller learns that events are lost, others when
#: versions were given up.
REPEATS_OF_A_REPAIR = 4

#: Longest pause before a controller continues under a new incarnation. Each incarnation creates new streams at all
#: peers.
MAX_PAUSE_S = 60.0

#: The end of the year 9999. A wrong clock can give an event a later time, which cannot be printed.
_LAST_SECOND = 253_402_300_799


def key_of(domain: str, controller: str) -> Key[facts_pb2.LogRolledBack]:
    """Returns the key of a controller's record."""
    return Key(domain, f"controllers/{controller}", LOG_ROLLED_BACK)


def latest_record(facts: Facts, domain: str) -> facts_pb2.LogRolledBack | None:
    """Returns the record of the latest restore of a domain's controller, or None.

    A record that was refilled from a peer is concurrent with the current one. The incarnation decides between them,
    because the clock of a restored host may be wrong. The highest key epoch applies.
    """
    authority = authority_in(facts).records.get(domain)
    writes = facts.siblings(key_of(domain, authority.controller)) if authority else ()
    if not writes:
        return None
    records = [write.body() for write in writes]
    latest = deepcopy(max(records, key=lambda record: record.incarnation))
    latest.key_epoch = max(record.key_epoch for record in records)
    return latest


def restored_incarnation(facts: Facts, domain: str) -> int:
    """Returns the incarnation that the latest recorded restore of a domain's controller started, or 0."""
    record = latest_record(facts, domain)
    return record.incarnation if record is not None else 0


def is_unrecorded(facts: Facts, identity: Identity) -> bool:
    """Returns whether a controller writes under a later incarnation and its log does not say why."""
    state = state_of(facts)
    restored = _last_restore(state, identity)
    if not restored:
        return False
    writes = facts.siblings(key_of(identity.domain, identity.controller))
    is_in_tree = state.authority.path_of(identity.domain) is not None
    return is_in_tree and all(write.body().incarnation < restored for write in writes)


def _last_restore(state: FederationState, identity: Identity) -> int:
    """Returns the latest incarnation that a restore has started and that may lack a valid record, or 0."""
    revoked = state.validity.bounds.sealed_incarnation(identity.controller)
    if identity.incarnation > revoked + 1:
        return identity.incarnation
    if not revoked or identity.incarnation <= revoked:
        return 0
    # A revocation voids the record of a restore that the parent had not seen. That must not end recovery mode.
    voided = (
        stream.origin.incarnation
        for stream, held in state.own_streams().items()
        if (stream.domain, stream.lane) == (identity.domain, Lane.CONTROL) and not held.applied
    )
    return max((each for each in voided if each % INCARNATIONS_PER_BLOCK != 1), default=0)


def record_of(facts: Facts, domain: str, incarnation: int, now_ms: int) -> facts_pb2.LogRolledBack:
    """Returns the next record, for a domain's controller that continues under another incarnation."""
    record = facts_pb2.LogRolledBack(incarnation=incarnation)
    record.time.FromMilliseconds(now_ms)
    record.start_time.CopyFrom(record.time)
    if (previous := latest_record(facts, domain)) is not None:
        record.key_epoch = previous.key_epoch
        if not previous.HasField("end_time"):
            record.start_time.CopyFrom(previous.start_time)
        if now_ms - previous.time.ToMilliseconds() < REPEAT_WINDOW_MS:
            record.repeats = previous.repeats + 1
    return record


def pause_s(state: FederationState, key: Key[facts_pb2.LogRolledBack]) -> float:
    """Returns the time to wait before the next incarnation, in seconds. So two copies that set each other back do this
    at most once a minute.
    """
    previous = state.winner(key)
    excess_repeats = previous.body().repeats - REPEATS_OF_A_REPAIR if previous is not None else 0
    return min(MAX_PAUSE_S, 2.0**excess_repeats) if excess_repeats > 0 else 0.0


def format_dropped_event(event: facts_pb2.DroppedEvent) -> str:
    """Describes a dropped event, so that people can make the change again."""
    written = Timestamp(seconds=min(hlc_to_ms(event.stamp) // 1000, _LAST_SECOND))
    return (
        f"{event.aspect} of {event.subject}, by {event.principal} at {event.controller}, "
        f"{written.ToJsonString()}"
    )


def format_dropped_count(dropped: facts_pb2.DroppedEvents) -> str:
    """Returns the number of dropped events, for people."""
    return f"{dropped.count} or more" if dropped.count >= MAX_TRACKED_EVENTS else str(dropped.count)
