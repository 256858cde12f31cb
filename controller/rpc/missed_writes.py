"""Finds what changed while a watch's client was disconnected.

The stream index gives the commit offset of every current value, and deletions are values that retention never removes.
Missed writes can therefore be found after any length of time. Looking at every value of a large fleet is slow, however,
so after a short disconnection the end of the log is read to narrow down the search.
"""

import asyncio
from collections.abc import Iterable

from google.protobuf.message import DecodeError

from controller.eventlog.errors import LogError
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings
from federation.fields.values import is_concurrent
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Limits on the part of the log that is read to narrow down the search: 32 MiB in total.
MAX_LOG_PAGES = 128
LOG_PAGE_BYTES = 256 * 1024


class MissedWrites:
    """The changes at or after a log offset. Unchanged records may be included, but changed ones are never omitted.

    `written_subjects` contains every subject that was written since `offset`, or is None if they are unknown.
    """

    def __init__(self, state: FederationState, offset: int, written_subjects: set[str] | None) -> None:
        self._state = state
        self._offset = offset
        # Control records, such as authority transfers, can change which of several concurrent values wins.
        self._winners_may_differ = bool(state.control_offsets) and state.control_offsets[-1] >= offset
        self._candidates = written_subjects
        if written_subjects is not None and self._winners_may_differ:
            self._candidates = written_subjects | {key.subject for key in state.conflicts.open_keys}
        #: The domains in which autonomous writes were confirmed, which changes them without a write to their keys.
        self._confirmed_domains: set[str] = set()

    @classmethod
    async def find(cls, replica: Replica, offset: int) -> MissedWrites:
        """Finds the changes that a replica has applied at or after `offset`."""
        missed = cls(replica.state, offset, await _read_written_subjects(replica, offset))
        missed._confirmed_domains = {key.domain for key in await missed.find_keys(["streams"])}
        return missed

    def includes(self, key: Key) -> bool:
        """Returns whether a key may have changed."""
        return key in self.find_subject_keys(key.domain, key.subject)

    def find_subject_keys(self, domain: str, subject: str) -> list[Key]:
        """Returns the keys of one subject that may have changed."""
        if not (self._candidates is None or subject in self._candidates or domain in self._confirmed_domains):
            return []
        return [
            Key(domain, subject, aspect)
            for aspect, siblings in self._state.table.peek(domain, subject).items()
            if self._has_changed(domain, siblings)
        ]

    async def find_keys(self, collections: Iterable[str]) -> list[Key]:
        """Returns the keys that may have changed in collections such as "policies", in all domains."""
        return [
            key
            for collection in collections
            async for domain, subject in iter_in_slices(self._state.iter_subjects_in_all_domains(collection))
            for key in self.find_subject_keys(domain, subject)
        ]

    def _has_changed(self, domain: str, siblings: Siblings) -> bool:
        if self._winners_may_differ and is_concurrent(siblings):
            return True
        return any(
            self._is_new(domain, write) or (write.unconfirmed and domain in self._confirmed_domains)
            for write in siblings
        )

    def _is_new(self, domain: str, write: Write) -> bool:
        stream = self._state.streams.get(StreamId(domain, write.origin, write.aspect.lane))
        offset = stream.index.find_offset(write.sequence) if stream is not None else None
        return offset is None or offset >= self._offset


async def _read_written_subjects(replica: Replica, offset: int) -> set[str] | None:
    """Returns the subjects written at or after `offset`, or None if that part of the log is too long or unreadable."""
    subjects: set[str] = set()
    end_offset = replica.state.next_offset
    for _ in range(MAX_LOG_PAGES):
        if offset >= end_offset:
            return subjects
        try:
            for commit in await replica.read_commits(offset, LOG_PAGE_BYTES):
                offset = commit.offset + 1
                for batch in commit.batches:
                    subjects.update(event_pb2.Event.FromString(raw).subject for raw in batch.events)
        except LogError, DecodeError:  # The log can contain invalid events from peers.
            return None
        await asyncio.sleep(0)
    return None
