"""Tracks the events that a revocation has voided, so that this controller can report them.

An event is void if it follows the end of a revoked stream, whether it arrived before or after the revocation. An honest
controller's event is void too while it waits for a voided grant. For example, a revocation voids the registration of a
zone by its region. The zone's events then have no effect until it is registered again, which removes them from the
report.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from federation.events.aspects import AUDIT, AUTHORITY, DROPPED_EVENTS, KEY_GRANT
from federation.events.codec import Write, stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KEY_NOT_VALID, KEY_UNKNOWN
from federation.rules.streams import StreamState
from federation.state.dropped_events import MAX_NAME_LENGTH, MAX_TRACKED_EVENTS, DroppedEvents
from souverix.internal.v1 import snapshot_pb2

#: Reports consist of these aspects. If they were tracked, two controllers could report each other's reports forever.
_UNREPORTED_ASPECTS = (AUDIT, DROPPED_EVENTS)


class VoidedEvents:
    """The events in this log that have no effect because of a revocation."""

    def __init__(self) -> None:
        self.events = DroppedEvents()
        #: The streams with void events, each with the sequence number up to which its stored events are tracked.
        self.streams: dict[StreamId, int] = {}
        #: The subjects of the voided authority records and key grants.
        self.grants: set[str] = set()

    def add(self, stream: StreamId, writes: Iterable[Write | None]) -> None:
        """Tracks void events of a stream."""
        self.streams.setdefault(stream, 0)
        reported = [write for write in writes if write and write.aspect not in _UNREPORTED_ASPECTS]
        for write in reported:
            if write.aspect in (AUTHORITY, KEY_GRANT) and len(self.grants) < MAX_TRACKED_EVENTS:
                self.grants.add(write.subject[:MAX_NAME_LENGTH])
        self.events.add(stream.domain, reported)

    def add_unapplied(self, stream: StreamId, stream_state: StreamState) -> None:
        """Tracks a stream's stored events that are neither applied nor tracked yet."""
        last_sequence = max(stream_state.applied, self.streams.get(stream, 0))
        if last_sequence == stream_state.received:
            return
        for run in stream_state.waiting:
            if run.seal.sequence > last_sequence:
                self.add(stream, run.writes[max(0, last_sequence + 1 - run.first_sequence) :])
        self.streams[stream] = stream_state.received

    def add_dependents(self, blocked: Mapping[StreamId, StreamState], tree: AuthorityTable) -> None:
        """Tracks the events of the `blocked` streams that wait for a voided grant, directly or through one another."""
        grant_count = 0
        while grant_count < len(self.grants):
            grant_count = len(self.grants)
            for stream, stream_state in sorted(blocked.items()):
                awaited = _list_awaited_grants(stream, stream_state.waiting_reason, tree)
                if not self.grants.isdisjoint(awaited):
                    self.add_unapplied(stream, stream_state)

    def serialize(self) -> bytes:
        """Serializes everything for a checkpoint. The result changes only with `events.change_count`."""
        stored = snapshot_pb2.VoidedEvents(grants=sorted(self.grants))
        stored.events.MergeFromString(self.events.serialize())
        for stream, sequence in self.streams.items():
            stored.streams.add(stream=stream_to_message(stream), last_sequence=sequence)
        return stored.SerializeToString()

    def restore(self, stored: snapshot_pb2.VoidedEvents) -> None:
        """Restores everything from a checkpoint."""
        self.events.restore(stored.events)
        self.grants.update(stored.grants)
        for entry in stored.streams:
            self.streams[stream_from_message(entry.stream)] = entry.last_sequence


def _list_awaited_grants(stream: StreamId, reason: str, tree: AuthorityTable) -> Sequence[str]:
    """Returns the subjects of the grants that could unblock a stream that is pending for `reason`."""
    if reason in (KEY_UNKNOWN, KEY_NOT_VALID):
        return [f"controllers/{stream.origin.controller}"]
    if reason in ("DOMAIN_UNKNOWN", "TERM_UNKNOWN"):
        return [f"domains/{domain}" for domain in tree.get_path(stream.domain) or (stream.domain,)]
    return ()
