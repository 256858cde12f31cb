"""A log whose older part is in an archive. Readers do not notice the boundary.

The store knows where its own part starts, and all replicas ask it. Commits before that start are read only from the
archive, later ones only from the store. A segment is trusted if the log continues from it: the hash after its last
commit must be in the store, or must be the hash before the first commit of a trusted segment. Files from before a log
was set back do not fit, and are never read.

Commits move in two steps. First, a segment is written, made durable, read back and verified. Later, its commits are
dropped from the store, in one transaction that also moves the start. Before that transaction, the file is read again,
and the store must continue from its last hash. Every commit stays readable at all times.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import (
    SEGMENT_BYTES,
    SEGMENT_COMMITS,
    Segment,
    SegmentContent,
    segment_of,
)
from controller.eventlog.errors import HashUnknown, LogCorrupt, LogRefused, LogUnavailable, Trimmed
from controller.eventlog.port import (
    CommitAt,
    Head,
    Leadership,
    LeadershipLease,
    Log,
    Space,
    StoredLog,
)

#: Number of segments kept decompressed, some 5 MiB each: one for a sequential reader, and some for random reads.
MAX_CACHED_SEGMENTS = 4

#: Target size of a page of the tail; a segment at most.
PAGE_BYTES = SEGMENT_BYTES

#: Interval in seconds between two searches for missing files. After copying files, an operator need not restart
#: anything.
REFRESH_INTERVAL_S = 10.0


@dataclass(frozen=True, slots=True)
class LogStorage:
    """Disk usage of the store and the archive of one replica's log."""

    #: The store holds the log from this offset on.
    start: int
    #: The archive holds the log up to this offset.
    archived_to: int
    segments: int
    #: Size of the archive's files.
    archive_bytes: int
    #: Size of the commits in them, uncompressed.
    archived_commit_bytes: int
    #: None if the store does not disclose its size to this user.
    store: Space | None
    #: Disk space that the log may use. None: no limit.
    limit_bytes: int | None = None

    @property
    def used_share(self) -> float:
        """How much of the limit is used; 0 without a limit. A store of unknown size is not counted."""
        if self.limit_bytes is None:
            return 0.0
        store_bytes = self.store.file_bytes - self.store.free_bytes if self.store else 0
        return (self.archive_bytes + store_bytes) / self.limit_bytes


async def gather(log: Log, first: int, end: float = math.inf) -> tuple[list[CommitAt], bool]:
    """Read the commits of one segment from offset `first` up to `end`. Return them, and whether they fill it."""
    commits: list[CommitAt] = []
    size = 0
    while size < SEGMENT_BYTES and len(commits) < SEGMENT_COMMITS:
        page = await log.read(first + len(commits), SEGMENT_BYTES - size)
        page = [each for each in page[: SEGMENT_COMMITS - len(commits)] if each[0] < end]
        if not page:
            return commits, False
        commits += page
        size += sum(len(commit) for _, commit in page)
    return commits, True


class ArchivedLog:
    """One log that consists of a store and an archive."""

    def __init__(
        self, log: StoredLog, directory: ArchiveDirectory, limit_bytes: int | None = None
    ) -> None:
        self.directory = directory
        self._limit_bytes = limit_bytes
        #: What `storage` returned last; None before its first call.
        self.last_storage: LogStorage | None = None
        self._is_full = False
        #: Cached disk usage: segment count, uncompressed bytes, and file bytes at the last measurement.
        self._size_cache = (0, 0, 0)
        self._temporary_bytes = 0
        #: Holds the newer part.
        self.store = log
        self._start = Head(0, b"", b"")
        #: The trusted segments, in the order of the log, without gaps.
        self._segments: list[Segment] = []
        self._contents: OrderedDict[int, SegmentContent] = OrderedDict()
        self._refreshed_s = 0.0
        self._fetch_segment: Callable[[int], Awaitable[bytes | None]] | None = None
        self._fetching = asyncio.Lock()

    def complete_from(self, fetch_segment: Callable[[int], Awaitable[bytes | None]]) -> None:
        """Names what returns the file of another archive that holds a commit, if there is one. It raises LogError."""
        self._fetch_segment = fetch_segment

    # Implements Log.

    @property
    def identity(self) -> str:
        """Implements Log.identity."""
        return self.store.identity

    async def exists(self) -> bool:
        """Implements Log.exists."""
        return await self.store.exists()

    async def open(self, fresh_nonce: bytes) -> Head:
        """Implements Log.open."""
        head = await self.store.open(fresh_nonce)
        self._start = await self.store.start()
        await self._refresh()
        return head

    async def head(self) -> Head:
        """Implements Log.head."""
        return await self.store.head()

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Implements Log.append. Raises LogUnavailable if the log has reached its limit."""
        if self._is_full:
            raise LogUnavailable(
                "the log uses all the disk space that it may: raise history.max_gib, or keep less history"
            )
        return await self.store.append(leadership, expected, commit)

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read. A result never crosses the start."""
        if first_offset >= self._start.next_offset:
            try:
                return await self.store.read(first_offset, max_bytes)
            except Trimmed:
                self._start = await self.store.start()
        content = await self._content(first_offset)
        return content.from_offset(first_offset, max_bytes)

    async def hash_before(self, offset: int) -> bytes:
        """Implements Log.hash_before. Raises `HashUnknown` if the commits around the offset were removed."""
        # The store comes first: after a restore, it may hold other commits at offsets that were archived before.
        try:
            return await self.store.hash_before(offset)
        except Trimmed:
            self._start = await self.store.start()
        content = await self._content(offset)
        index = offset - content.segment.first
        if index >= len(content.hashes):
            raise HashUnknown(f"old events were removed around commit {offset}")
        return content.hashes[index]

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt], None]:
        """Implements Log.follow."""
        next_offset = first_offset
        while True:
            while next_offset < self._start.next_offset:
                commits = await self.read(next_offset, PAGE_BYTES)
                next_offset = commits[-1][0] + 1
                yield commits
            try:
                async with aclosing(self.store.follow(next_offset)) as tail:
                    async for commits in tail:
                        next_offset = commits[-1][0] + 1
                        yield commits
            except Trimmed:
                self._start = await self.store.start()

    async def campaign(self, candidate: str, ttl_s: float) -> LeadershipLease:
        """Implements Log.campaign."""
        return await self.store.campaign(candidate, ttl_s)

    async def current_leader(self) -> str | None:
        """Implements Log.current_leader."""
        return await self.store.current_leader()

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Implements Log.put_record."""
        await self.store.put_record(leadership, name, record)

    async def get_record(self, name: str) -> bytes:
        """Implements Log.get_record."""
        return await self.store.get_record(name)

    async def close(self) -> None:
        """Implements Log.close."""
        await self.store.close()

    async def storage(self) -> LogStorage:
        """Return the disk usage. From now on, appends are refused if the limit is reached. Raises OSError, LogError."""
        segments = list(self._segments)
        commit_bytes = sum(segment.commit_bytes for segment in segments)
        if self._size_cache[:2] != (len(segments), commit_bytes):
            try:
                size_bytes = await asyncio.to_thread(self.directory.size_of, segments)
            except FileNotFoundError:
                # Another replica with the same directory may have replaced a file.
                await self._refresh()
                if self._segments == segments:
                    raise
                return await self.storage()
            self._size_cache = len(segments), commit_bytes, size_bytes
        try:
            space = await self.store.space()
        except LogRefused:
            space = None
        usage = LogStorage(
            start=self.start,
            archived_to=self.archived_to,
            segments=len(segments),
            archive_bytes=self._size_cache[2] + self._temporary_bytes,
            archived_commit_bytes=commit_bytes,
            store=space,
            limit_bytes=self._limit_bytes,
        )
        self.last_storage, self._is_full = usage, usage.used_share >= 1
        return usage

    # Moving commits into the archive.

    @property
    def start(self) -> int:
        """The offset from which on the store holds the log, as last read."""
        return self._start.next_offset

    @property
    def archived_to(self) -> int:
        """The offset up to which the archive holds the log."""
        return self._segments[-1].end if self._segments else self._start.next_offset

    @property
    def segments(self) -> Sequence[Segment]:
        """All segments that belong to the log, oldest first."""
        return self._segments

    def only_archived(self) -> list[Segment]:
        """Return the segments whose commits are no longer in the store, oldest first."""
        return self._segments[: self._index(self._start.next_offset)]

    def in_both(self) -> list[Segment]:
        """Return the segments whose commits are also in the store, oldest first."""
        return self._segments[self._index(self._start.next_offset) :]

    async def archive_next(self) -> Segment | None:
        """Write the next segment, or return None for too few commits. Raises OSError, LogUnavailable, LogCorrupt."""
        self._start = await self.store.start()
        # The leader may have trimmed commits that this archive lacks, so they must come from another archive.
        if self.archived_to < self.start:
            await self.fetch_back_to(self.archived_to)
        first = self.archived_to
        commits, is_full = await gather(self.store, first)
        if not is_full:
            return None
        hash_before = await self.hash_before(first)
        segment = await asyncio.to_thread(self._write, hash_before, commits)
        if self.archived_to == first:
            self._segments.append(segment)
        return segment

    def _write(self, hash_before: bytes, commits: Sequence[CommitAt]) -> Segment:
        segment = segment_of(self._start.nonce, hash_before, commits)
        self.directory.write(segment, commits)
        return segment

    async def trim(self, leadership: Leadership, segment: Segment) -> None:
        """Drop the commits of a segment from the store, after the segment is verified again.

        It must be the first segment of `in_both`. Raises what StoredLog.trim raises, OSError, LogCorrupt.
        """
        await asyncio.to_thread(self.directory.read, segment)
        if await self.store.hash_before(segment.end) != segment.hash_after:
            raise LogCorrupt(
                f"the log does not continue from {self.directory.file_of(segment)}: it belongs to another history"
            )
        start = Head(segment.end, segment.hash_after, segment.nonce)
        await self.store.trim(leadership, self._start, start)
        self._start = start

    async def note_archived(self, replica: str) -> None:
        """Publish the offset up to which this replica has archived. Raises LogUnavailable, LogRefused."""
        await self.store.note_archived(replica, self.archived_to)

    async def drop_replaced(self, only: Container[Segment] | None = None) -> int:
        """Look for shortened segments, use them, and delete those that they replace. Return how many were deleted.

        With `only`, no others are deleted. Raises OSError, LogError.
        """
        await self._refresh()
        on_disk = await asyncio.to_thread(self.directory.segments, self._start.nonce)
        replaced = [
            segment
            for segment in on_disk
            if self._is_replaced(segment) and (only is None or segment in only)
        ]
        await asyncio.to_thread(self.directory.delete, replaced)
        return len(replaced)

    async def delete_temporary_files(self) -> None:
        """Delete abandoned temporary files. The rest count as used space until the next call. Raises OSError."""
        self._temporary_bytes = await asyncio.to_thread(self.directory.delete_temporary_files)

    def _is_replaced(self, segment: Segment) -> bool:
        used = self._segment_at(segment.first)
        return used is not None and used.level > segment.level and segment.end <= used.end

    # Reading segments.

    async def file_at(self, offset: int) -> tuple[Segment, bytes] | None:
        """Return the file that holds an offset, verified; None if there is none. Raises OSError, LogError."""
        segment = self._segment_at(offset)
        if segment is None:
            return None
        try:
            return segment, await asyncio.to_thread(self.directory.read_file, segment)
        except (OSError, LogCorrupt):
            # A shortened segment may have taken its place just now.
            await self._refresh()
            if self._segment_at(offset) == segment:
                raise
            return await self.file_at(offset)

    async def fetch_back_to(self, offset: int) -> None:
        """Fetch the missing files from an offset on, as far as other archives have them. Raises LogError.

        The newest comes first, because a file is trusted only if the log continues from it.
        """
        async with self._fetching:
            while self._fetch_segment is not None and (first := self._first_held) > offset:
                if (data := await self._fetch_segment(first - 1)) is None:
                    return
                try:
                    await asyncio.to_thread(self.directory.add, data)
                except OSError as error:
                    raise LogUnavailable(f"{self.directory.path}: {error}") from error
                await self._refresh()
                if self._first_held >= first:
                    return

    @property
    def _first_held(self) -> int:
        """The offset from which on archive and store hold the log without a gap."""
        return (
            self._segments[0].first
            if self.archived_to >= self.start and self._segments
            else self.start
        )

    async def _content(self, offset: int) -> SegmentContent:
        """Return the segment that holds an offset before the start. Raises LogCorrupt, LogUnavailable."""
        try:
            return await self._read_content(offset)
        except (LogUnavailable, LogCorrupt):
            # Another replica with the same directory may have replaced the file just now.
            known = self._segment_at(offset)
            await self._refresh()
            if self._segment_at(offset) == known:
                raise
            return await self._read_content(offset)

    async def _read_content(self, offset: int) -> SegmentContent:
        segment = self._segment_at(offset)
        if segment is None and time.monotonic() - self._refreshed_s > REFRESH_INTERVAL_S:
            await self._refresh()
            segment = self._segment_at(offset)
        if segment is None:
            await self.fetch_back_to(offset)
            segment = self._segment_at(offset)
        if segment is None:
            raise LogCorrupt(
                f"commits before {self._start.next_offset} were moved to the archive, and {self.directory.path} does "
                f"not hold commit {offset}; copy the missing *.segment files there from the archive of another "
                "replica, or from a backup"
            )
        content = self._contents.get(segment.first)
        if content is None or content.segment != segment:
            try:
                content = await asyncio.to_thread(self.directory.read, segment)
            except OSError as error:
                raise LogUnavailable(f"{self.directory.file_of(segment)}: {error}") from error
            self._contents[segment.first] = content
            while len(self._contents) > MAX_CACHED_SEGMENTS:
                self._contents.popitem(last=False)
        self._contents.move_to_end(segment.first)
        return content

    def _segment_at(self, offset: int) -> Segment | None:
        index = self._index(offset)
        if index < len(self._segments) and self._segments[index].first <= offset:
            return self._segments[index]
        return None

    def _index(self, offset: int) -> int:
        """Return the index of the first segment that ends after an offset."""
        return bisect_right(self._segments, offset, key=lambda segment: segment.end)

    async def _refresh(self) -> None:
        """Find the segments that belong to the log: from the newest that the store continues, back to the oldest."""
        self._refreshed_s = time.monotonic()
        try:
            on_disk = await asyncio.to_thread(self.directory.segments, self._start.nonce)
        except OSError as error:
            raise LogUnavailable(f"{self.directory.path}: {error}") from error
        chain: list[Segment] = []
        try:
            newest = await self._newest(on_disk)
        except Trimmed:
            # Only the leader trims, and rarely: one retry is enough.
            self._start = await self.store.start()
            newest = await self._newest(on_disk)
        on_disk.sort(key=lambda segment: segment.level)
        # Among segments with the same end, the one with the highest level wins.
        by_end = {(segment.end, segment.hash_after): segment for segment in on_disk}
        while newest is not None:
            chain.append(newest)
            newest = by_end.get((newest.first, newest.hash_before))
        self._segments = chain[::-1]

    async def _newest(self, on_disk: Sequence[Segment]) -> Segment | None:
        head = await self.store.head()
        start = self._start
        for segment in sorted(
            on_disk, key=lambda segment: (segment.end, segment.level), reverse=True
        ):
            if not start.next_offset <= segment.end <= head.next_offset:
                continue
            if segment.end == start.next_offset:
                if segment.hash_after == start.hash:
                    return segment
            elif await self.store.hash_before(segment.end) == segment.hash_after:
                return segment
        return None
