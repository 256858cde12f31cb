"""Tracks the events that a revocation has voided, so that this controller can report them.

An event is void if it follows the end of a revoked stream, whether it arrived before or after the revocation. An honest
controller's event is void too while it waits for a voided grant. For example, a revocation voids the registration of a
zone by its region. The zone's events then have no effect until it is registered again, which removes them from the
report. The same applies to a domain whose declaration a key retirement has missed.
"""

from collections.abc import Iterable, Mapping, Sequence

from federation.events.aliases import resolve_alias
from federation.events.aspects import AUDIT, AUTHORITY, DROPPED_EVENTS, KEY_GRANT, MEMBERSHIP_COPY, POLICY_REVISION
from federation.events.causality import CausalContext, covers, join
from federation.events.chain import PRUNABLE_LANES
from federation.events.codec import (
    Write,
    aspect_by_name,
    context_from_messages,
    dot_to_message,
    stream_from_message,
    stream_to_message,
)
from federation.events.identifiers import Dot, Key, StreamId
from federation.events.merge import context_after
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.streams import StreamState
from federation.state.dropped_events import MAX_NAME_LENGTH, MAX_TRACKED_EVENTS, DroppedEvents
from federation.state.table import SubjectTable
from souverix.internal.v1 import snapshot_pb2

#: Reports consist of these aspects. If they were tracked, two controllers could report each other's reports forever.
_UNREPORTED_ASPECTS = (AUDIT, DROPPED_EVENTS)

#: Limits on the voided membership copies that are kept per domain, so that they fit in a report.
MAX_COPIES = 256
MAX_COPY_BYTES = 128 * 1024


class VoidedEvents:
    """The events in this log that have no effect because of a revocation."""

    def __init__(self, table: SubjectTable, stream_states: Mapping[StreamId, StreamState]) -> None:
        self.events = DroppedEvents()
        #: The streams with void events, each with the sequence number up to which its stored events are tracked.
        self.streams: dict[StreamId, int] = {}
        #: The subjects of the voided authority records and key grants.
        self.grants: set[str] = set()
        #: The possibly pruned writes that void or dropped events had superseded (`federation.writes.pruned_values`).
        self.missing_predecessors: dict[Key, CausalContext] = {}
        #: The ciphertexts of each domain's voided membership copies. A final empty entry means that there were more.
        self.copies: dict[str, list[bytes]] = {}
        #: The streams in which void events are pruned.
        self._pruned_streams: set[StreamId] = set()
        #: The keys of each stream's dropped events, until the replay reaches the truncation.
        self._dropped_keys: dict[StreamId, set[Key]] = {}
        self._revisions: set[str] = set()
        self._table = table
        self._stream_states = stream_states

    def has_revision(self, domain: str, subject: str) -> bool:
        """Returns whether a policy revision was stored in this log and then voided."""
        return f"{domain}/{subject}" in self._revisions

    def add(self, stream: StreamId, writes: Iterable[Write | None]) -> None:
        """Tracks void events of a stream."""
        self.streams.setdefault(stream, 0)
        reported = [write for write in writes if write and write.aspect not in _UNREPORTED_ASPECTS]
        self.add_grants(reported)
        for write in reported:
            if write.aspect == MEMBERSHIP_COPY:
                self._keep_copy(stream.domain, write.body().ciphertext)
        self.events.add(stream.domain, reported)

    def add_grants(self, writes: Iterable[Write | None]) -> None:
        """Tracks the authority records and key grants among void events, so that their dependents are reported."""
        for write in filter(None, writes):
            if write.aspect in (AUTHORITY, KEY_GRANT) and len(self.grants) < MAX_TRACKED_EVENTS:
                self.grants.add(write.subject[:MAX_NAME_LENGTH])
                self.events.change_count += 1

    def _keep_copy(self, domain: str, ciphertext: bytes) -> None:
        """Keeps the oldest copies, so that a thief cannot displace those from before the theft."""
        copies = self.copies.setdefault(domain, [])
        if copies[-1:] != [b""] and ciphertext not in copies:
            size_bytes = sum(map(len, copies)) + len(ciphertext)
            copies.append(ciphertext if len(copies) < MAX_COPIES and size_bytes <= MAX_COPY_BYTES else b"")

    def add_unapplied(self, stream: StreamId, stream_state: StreamState) -> None:
        """Tracks a stream's stored events that are neither applied nor tracked yet."""
        last_sequence = max(stream_state.applied, self.streams.get(stream, 0))
        if last_sequence == stream_state.received:
            return
        for batch in stream_state.waiting:
            if batch.signature.sequence > last_sequence:
                writes = batch.writes[max(0, last_sequence + 1 - batch.first_sequence) :]
                self.add(stream, writes)
                for write in writes:
                    if write is None:
                        self._pruned_streams.add(stream)
                    elif stream.lane in PRUNABLE_LANES:
                        self._check_predecessors(stream, write)
                    elif write.aspect == POLICY_REVISION:
                        self._revisions.add(f"{stream.domain}/{write.subject}")
        self.streams[stream] = stream_state.received

    def _check_predecessors(self, stream: StreamId, write: Write) -> None:
        """Notes the writes that a void event had superseded, unless they are in effect or void themselves."""
        key = Key(stream.domain, write.subject, write.aspect)
        for dot in write.context:
            source = stream._replace(origin=dot.origin)
            progress = self._stream_states.get(source)
            # A void predecessor has been checked already, unless it is pruned.
            is_checked = (
                progress is not None
                and progress.applied < dot.sequence <= progress.received
                and source in self.streams
                and source not in self._pruned_streams
            )
            if not is_checked:
                self._note_if_missing(key, dot)

    def check_dropped(self, stream: StreamId, writes: Iterable[Write | None], common_sequence: int) -> None:
        """Notes the missing writes up to `common_sequence` that were superseded by events dropped in a fork repair.

        Only the same stream matters, because pruning keeps each stream's last write to a key.
        """
        if stream.lane not in PRUNABLE_LANES or not common_sequence:
            return
        checked_keys = self._dropped_keys.setdefault(stream, set())
        for write in filter(None, writes):
            key = Key(stream.domain, write.subject, write.aspect)
            seen_sequence = dict(write.context).get(write.origin, 0)
            # A dropped predecessor has been checked already, unless it is pruned.
            if seen_sequence and (seen_sequence <= common_sequence or key not in checked_keys):
                for cited, sequence in write.context:
                    if resolve_alias(cited) == write.origin:
                        last = min(sequence, seen_sequence, common_sequence)
                        self._note_if_missing(key, Dot(cited, last))
            checked_keys.add(key)

    def finish_dropped(self, streams: Iterable[StreamId]) -> None:
        """Records that `check_dropped` has seen all events that a truncation of `streams` dropped."""
        for stream in streams:
            self._dropped_keys.pop(stream, None)

    def _note_if_missing(self, key: Key, dot: Dot) -> None:
        if not covers(context_after(self._table.siblings(key)), dot):
            self.missing_predecessors[key] = join([(self.missing_predecessors.get(key, ()), dot)])
            self.events.change_count += 1

    def add_dependents(self, blocked: Mapping[StreamId, StreamState], tree: AuthorityTable) -> None:
        """Tracks the events of the `blocked` streams that wait for a voided grant, directly or through one another.

        A retired domain's missing grants and key retirements no longer arrive, so its blocked streams are tracked too.
        """
        grant_count = -1
        while grant_count < len(self.grants):
            grant_count = len(self.grants)
            for stream, stream_state in sorted(blocked.items()):
                awaited = _list_awaited_grants(stream, stream_state.waiting_reason, tree)
                needs_record = bool(awaited) or stream_state.waiting_reason == KEY_SUPERSEDED
                if not self.grants.isdisjoint(awaited) or (needs_record and stream.domain in tree.retired):
                    self.add_unapplied(stream, stream_state)

    def serialize(self) -> bytes:
        """Serializes everything for a checkpoint. The result changes only with `events.change_count`."""
        stored = snapshot_pb2.VoidedEvents(grants=sorted(self.grants), revisions=sorted(self._revisions))
        stored.events.MergeFromString(self.events.serialize())
        for stream, sequence in self.streams.items():
            stored.streams.add(
                stream=stream_to_message(stream), last_sequence=sequence, pruned=stream in self._pruned_streams
            )
        for (domain, subject, aspect), context in self.missing_predecessors.items():
            stored.missing_predecessors.add(
                domain=domain, subject=subject, aspect=aspect, context=map(dot_to_message, context)
            )
        for domain, copies in self.copies.items():
            stored.copies.add(domain=domain, membership_copies=copies)
        return stored.SerializeToString()

    def restore(self, stored: snapshot_pb2.VoidedEvents) -> None:
        """Restores everything from a checkpoint."""
        self.events.restore(stored.events)
        self.grants.update(stored.grants)
        self.copies.update((entry.domain, list(entry.membership_copies)) for entry in stored.copies)
        self._revisions.update(stored.revisions)
        for entry in stored.streams:
            stream = stream_from_message(entry.stream)
            self.streams[stream] = entry.last_sequence
            if entry.pruned:
                self._pruned_streams.add(stream)
        for missing in stored.missing_predecessors:
            key = Key(missing.domain, missing.subject, aspect_by_name(missing.aspect))
            self.missing_predecessors[key] = context_from_messages(missing.context)


def _list_awaited_grants(stream: StreamId, reason: str, tree: AuthorityTable) -> Sequence[str]:
    """Returns the subjects of the grants that could unblock a stream that is pending for `reason`."""
    if reason in (KEY_UNKNOWN, KEY_NOT_VALID):
        return [f"controllers/{stream.origin.controller}"]
    if reason in ("DOMAIN_UNKNOWN", "TERM_UNKNOWN"):
        return [f"domains/{domain}" for domain in tree.get_path(stream.domain) or (stream.domain,)]
    return ()
