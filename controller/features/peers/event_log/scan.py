"""Walks the log in either direction, one bounded read at a time.

Invariant: a scan that resumes from a cursor never skips a retained event. A commit can hold thousands of events, so a
cursor can point into one. Retention rewrites old commits, which shifts their entries. The cursor therefore includes a
checksum of the commit's layout, and the scan repeats a commit whose layout has changed.
"""

import asyncio
import re
import zlib
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from controller.replica.replica import Replica
from controller.rpc.paging import build_invalid_token_error
from federation.events.chain import PRUNED_EVENT, is_pruned
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Size of one log read. A larger commit is read on its own.
READ_BYTES = 64 * 1024

#: A backward read aims for less than a full read, so that it succeeds even if older commits are somewhat larger.
_BACKWARD_TARGET_BYTES = READ_BYTES * 3 // 4

_CURSOR = re.compile(r"([0-9]{1,20})/([0-9]{1,10})/([0-9]{1,10})")


class LogEntry(NamedTuple):
    """A serialized event, or a range of `pruned_count` pruned events that starts at `sequence`."""

    offset: int
    commit_time_ms: int
    stream: StreamId
    sequence: int
    raw: bytes
    pruned_count: int = 0
    #: Whether a fork repair has dropped the entry from its stream.
    is_truncated: bool = False


class Cursor(NamedTuple):
    """A scan's position: a commit, and the number of its entries that the scan has passed."""

    offset: int
    passed_count: int = 0
    layout_checksum: int = 0

    @classmethod
    def parse(cls, text: str, field: str) -> Cursor:
        """Reverses `encode`. Raises `InvalidField` for the request's `field` if the text is malformed."""
        match = _CURSOR.fullmatch(text)
        if match is None:
            raise build_invalid_token_error(field)
        return cls(*map(int, match.groups()))

    def encode(self) -> str:
        """Encodes the cursor for a token."""
        return "/".join(map(str, self))

    def after_entry(self) -> Cursor:
        """Returns the position that follows the entry at this cursor."""
        return self._replace(passed_count=self.passed_count + 1)


class LogScan:
    """Reads the log from `cursor`, which points at the last yielded entry until the next one is requested.

    Use a scan in only one direction. Reads raise `LogError`.
    """

    def __init__(self, replica: Replica, cursor: Cursor) -> None:
        self.cursor = cursor
        self._replica = replica
        self._backward_span = 1

    async def read_forward(self) -> Iterator[LogEntry]:
        """Returns the next entries, oldest first."""
        commits = await self._read(self.cursor.offset)
        # The store can be ahead of the state, which is needed to describe an event.
        return self._walk(commits[: self._replica.state.next_offset - self.cursor.offset], step=1)

    async def read_backward(self) -> Iterator[LogEntry]:
        """Returns the next entries, newest first. The cursor's offset is -1 after the oldest commit.

        The log can only be read forwards, so the scan guesses how many commits fit in a read. A read that falls short
        of the cursor returns nothing. The first guess is one commit, so every scan makes progress.
        """
        span = min(self._backward_span, self.cursor.offset + 1)
        commits = await self._read(self.cursor.offset + 1 - span)
        if len(commits) < span:
            self._backward_span = max(1, min(span // 2, span - len(commits)))
            return iter(())
        average_bytes = sum(commit.ByteSize() for commit in commits) / len(commits)
        self._backward_span = max(1, int(_BACKWARD_TARGET_BYTES / average_bytes))
        return self._walk(commits[:span], step=-1)

    async def _read(self, first_offset: int) -> list[event_pb2.Commit]:
        await asyncio.sleep(0)  # Cached reads never yield to the event loop.
        return await self._replica.read_stored_commits(first_offset, READ_BYTES)

    def _walk(self, commits: list[event_pb2.Commit], step: int) -> Iterator[LogEntry]:
        for commit in commits[::step]:
            entries = list(_iter_entries(self._replica.state, commit))[::step]
            checksum = zlib.crc32(repr([entry.sequence for entry in entries]).encode())
            start = self.cursor.passed_count if checksum == self.cursor.layout_checksum else 0
            for index in range(start, len(entries)):
                self.cursor = Cursor(commit.offset, index, checksum)
                yield entries[index]
            self.cursor = Cursor(commit.offset + step)


async def find_entry(replica: Replica, stream: StreamId, sequence: int) -> LogEntry | None:
    """Reads one event, or returns None if this controller has not received it. Raises `LogError`."""
    if sequence > replica.state.received(stream):
        return None
    offset = replica.state.streams[stream].index.require_offset(sequence)
    commit = (await replica.read_stored_commits(offset, 1))[0]
    for entry in _iter_entries(replica.state, commit):
        is_match = (entry.stream, entry.sequence) == (stream, sequence)
        if is_match and not entry.pruned_count and not entry.is_truncated:
            return entry
    # Retention moves placeholders to later commits, but never moves an event that it keeps.
    return LogEntry(offset, commit.time_ms, stream, sequence, PRUNED_EVENT, pruned_count=1)


def _iter_entries(state: FederationState, commit: event_pb2.Commit) -> Iterator[LogEntry]:
    for batch, dropped_by in state.validity.truncations.batches(commit):
        location = commit.offset, commit.time_ms, stream_from_message(batch.stream)
        sequence, is_truncated = batch.first_sequence, dropped_by is not None
        for are_pruned, events in groupby(batch.events, is_pruned):
            if are_pruned:
                pruned_count = len(list(events))
                yield LogEntry(*location, sequence, PRUNED_EVENT, pruned_count, is_truncated)
                sequence += pruned_count
            else:
                for raw in events:
                    yield LogEntry(*location, sequence, raw, 0, is_truncated)
                    sequence += 1
