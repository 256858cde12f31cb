"""Presents the archive (older commits) and the store (recent commits) as a single log.

Invariant: every commit is readable at all times. The store records its start offset, which all replicas share. Commits
before that offset are read from the archive, and all others from the store.

Commits are archived in two steps:

1. A segment file is written, synced to disk, read back and verified.
2. Later, the leader verifies the file again and trims its commits from the store, in a transaction that also advances
   the start offset.

A segment is trusted only if the hash chain links it to the store: its final hash must match the store's hash at that
offset, or the initial hash of another trusted segment. For example, suppose that the archive contains [0, 100) and
[100, 200), and that the store is restored to offset 150 and then receives new commits. The store's hash at offset 200
no longer matches the second segment, so that file is ignored and the range is archived again.
"""

import asyncio
import math
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import SEGMENT_BYTES, SEGMENT_COMMITS, Segment, SegmentContent, build_segment
from controller.eventlog.errors import HashUnknown, LogCorrupt, LogRequestRejected, LogUnavailable, Trimmed
from controller.eventlog.port import CommitAt, Head, Leadership, LeadershipLease, Log, StoredLog, StoreUsage

#: Number of decompressed segments to cache (about 5 MiB each): one for a sequential reader, the rest for random reads.
MAX_CACHED_SEGMENTS = 4

#: Target size of the pages that `follow` yields. A page never spans segments.
PAGE_BYTES = SEGMENT_BYTES

#: Minimum interval between directory scans for a missing segment. Files that an operator copies into the archive are
#: picked up without a restart.
REFRESH_INTERVAL_S = 10.0


@dataclass(frozen=True, slots=True)
class LogStorage:
    """The disk usage of a replica's log store and archive."""

    #: Offset of the first commit in the store.
    start: int
    #: Offset after the last archived commit.
    archived_to: int
    segments: int
    #: Total size of the segment files.
    archive_bytes: int
    #: Uncompressed size of the archived commits.
    archived_commit_bytes: int
    #: None if this etcd user is not permitted to read the store's size.
    store: StoreUsage | None
    #: Disk space limit for the log, or None if unlimited.
    limit_bytes: int | None = None

    @property
    def used_fraction(self) -> float:
        """The fraction of the limit in use, or 0 if there is no limit. A store of unknown size counts as empty."""
        if self.limit_bytes is None:
            return 0.0
        store_bytes = self.store.file_bytes - self.store.free_bytes if self.store else 0
        return (self.archive_bytes + store_bytes) / self.limit_bytes


async def read_segment_commits(
    log: Log, first_offset: int, end_offset: float = math.inf
) -> tuple[list[CommitAt], bool]:
    """Read up to one segment's worth of commits with offsets in [`first_offset`, `end_offset`).

    Return the commits and a flag that is True if they fill a whole segment.
    """
    commits: list[CommitAt] = []
    size_bytes = 0
    while size_bytes < SEGMENT_BYTES and len(commits) < SEGMENT_COMMITS:
        page = await log.read(first_offset + len(commits), SEGMENT_BYTES - size_bytes)
        page = [commit_at for commit_at in page[: SEGMENT_COMMITS - len(commits)] if commit_at[0] < end_offset]
        if not page:
            return commits, False
        commits += page
        size_bytes += sum(len(commit) for _, commit in page)
    return commits, True


class ArchivedLog:
    """A log that is backed by a store and an archive."""

    def __init__(self, log: StoredLog, directory: ArchiveDirectory, limit_bytes: int | None = None) -> None:
        self.directory = directory
        self._limit_bytes = limit_bytes
        #: The most recent result of `measure_storage`, or None before the first call.
        self.last_storage: LogStorage | None = None
        #: The first damage found since the process started or the log last passed verification, or empty.
        self.damage = ""
        self._is_full = False
        #: Cached disk usage: segment count, uncompressed bytes, and file bytes at the last measurement.
        self._size_cache = (0, 0, 0)
        self._temporary_bytes = 0
        #: Contains the recent commits.
        self.store = log
        self._start = Head(0, b"", b"")
        #: The trusted segments, contiguous and in log order.
        self._segments: list[Segment] = []
        #: The end offsets of the other segments that the last directory scan found, such as those before a gap.
        self._untrusted_ends: set[int] = set()
        self._content_cache: OrderedDict[int, SegmentContent] = OrderedDict()
        self._refreshed_s = 0.0
        self._fetch_segment: Callable[[int], Awaitable[bytes | None]] | None = None
        self._fetch_lock = asyncio.Lock()

    def set_segment_fetcher(self, fetch_segment: Callable[[int], Awaitable[bytes | None]]) -> None:
        """Set the callback that downloads missing segments from other replicas.

        `fetch_segment` takes a commit offset and returns the segment file that contains it, or None if no replica has
        the file. It may raise LogError.
        """
        self._fetch_segment = fetch_segment

    def record_verification(self, error: str) -> None:
        """Replace the known damage with the result of a complete verification. `error` is empty if it passed."""
        self.damage = error

    @contextmanager
    def _recording_damage(self) -> Iterator[None]:
        """Remember a LogCorrupt error, which would otherwise reach only the caller that happened to find it."""
        try:
            yield
        except LogCorrupt as error:
            self.damage = self.damage or str(error)
            raise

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
                "the event log has reached its disk space limit; increase history.max_gib or shorten "
                "the history retention"
            )
        return await self.store.append(leadership, expected, commit)

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read. Each result comes either from the archive or from the store, never from both."""
        if first_offset >= self._start.next_offset:
            try:
                with self._recording_damage():
                    return await self.store.read(first_offset, max_bytes)
            except Trimmed:
                self._start = await self.store.start()
        content = await self._load_content(first_offset)
        return content.read_from(first_offset, max_bytes)

    async def hash_before(self, offset: int) -> bytes:
        """Implements Log.hash_before. Raises `HashUnknown` if the offset is inside a pruned segment."""
        # Check the store first: after a restore, it may contain different commits at previously archived offsets.
        try:
            with self._recording_damage():
                return await self.store.hash_before(offset)
        except Trimmed:
            self._start = await self.store.start()
        content = await self._load_content(offset)
        index = offset - content.segment.first
        if index >= len(content.hashes):
            raise HashUnknown(
                f"the log hash at commit {offset} is unknown because expired events were pruned from its segment"
            )
        return content.hashes[index]

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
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

    async def campaign(self, candidate_id: str, ttl_s: float) -> LeadershipLease:
        """Implements Log.campaign."""
        return await self.store.campaign(candidate_id, ttl_s)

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

    async def measure_storage(self) -> LogStorage:
        """Measure the disk usage, and reject subsequent appends if it has reached the limit.

        Raises OSError, LogError.
        """
        segments = list(self._segments)
        commit_bytes = sum(segment.commit_bytes for segment in segments)
        if self._size_cache[:2] != (len(segments), commit_bytes):
            try:
                size_bytes = await asyncio.to_thread(self.directory.disk_usage_bytes, segments)
            except FileNotFoundError:
                # Another replica that shares the directory may have replaced a file.
                await self._refresh()
                if self._segments == segments:
                    raise
                return await self.measure_storage()
            self._size_cache = len(segments), commit_bytes, size_bytes
        try:
            store_usage = await self.store.space()
        except LogRequestRejected:
            store_usage = None
        usage = LogStorage(
            start=self.start,
            archived_to=self.archived_to,
            segments=len(segments),
            archive_bytes=self._size_cache[2] + self._temporary_bytes,
            archived_commit_bytes=commit_bytes,
            store=store_usage,
            limit_bytes=self._limit_bytes,
        )
        self.last_storage, self._is_full = usage, usage.used_fraction >= 1
        return usage

    async def prepare_verification(self) -> None:
        """Drop all caches, and verify the data that reading every commit does not reach. Raises LogCorrupt."""
        self._content_cache.clear()
        with self._recording_damage():
            await self.store.drop_cache()
            await self.store.records()
        for segment in self.untrimmed_segments():
            await self._load_content(segment.first)

    # Moving commits into the archive.

    @property
    def start(self) -> int:
        """The last known offset of the first commit in the store."""
        return self._start.next_offset

    @property
    def archived_to(self) -> int:
        """The offset after the last archived commit."""
        return self._segments[-1].end if self._segments else self._start.next_offset

    @property
    def segments(self) -> Sequence[Segment]:
        """All segments that belong to the log, oldest first."""
        return self._segments

    def trimmed_segments(self) -> list[Segment]:
        """Return the segments whose commits are no longer in the store, oldest first."""
        return self._segments[: self._segment_index(self._start.next_offset)]

    def untrimmed_segments(self) -> list[Segment]:
        """Return the segments whose commits are also in the store, oldest first."""
        return self._segments[self._segment_index(self._start.next_offset) :]

    async def archive_next(self) -> Segment | None:
        """Archive the next segment. Return None if there are too few commits to fill one.

        Raises OSError, LogUnavailable, LogCorrupt.
        """
        self._start = await self.store.start()
        # The leader may have trimmed commits that are missing from this archive. Fetch them from another replica.
        if self.archived_to < self.start:
            await self.fetch_back_to(self.archived_to)
        first_offset = self.archived_to
        with self._recording_damage():
            commits, is_full = await read_segment_commits(self.store, first_offset)
        if not is_full:
            return None
        hash_before = await self.hash_before(first_offset)
        segment = await asyncio.to_thread(self._write, hash_before, commits)
        if self.archived_to == first_offset:
            self._segments.append(segment)
        return segment

    def _write(self, hash_before: bytes, commits: Sequence[CommitAt]) -> Segment:
        segment = build_segment(self._start.nonce, hash_before, commits)
        self.directory.write(segment, commits)
        return segment

    async def trim(self, leadership: Leadership, segment: Segment) -> None:
        """Verify a segment again, then delete its commits from the store.

        `segment` must be the oldest untrimmed segment. Raises OSError, LogCorrupt, and the errors of StoredLog.trim.
        """
        with self._recording_damage():
            await asyncio.to_thread(self.directory.read, segment)
            if await self.store.hash_before(segment.end) != segment.hash_after:
                raise LogCorrupt(
                    f"segment {self.directory.segment_path(segment)} does not match the log's hash chain: it "
                    "belongs to a different history"
                )
        start = Head(segment.end, segment.hash_after, segment.nonce)
        await self.store.trim(leadership, self._start, start)
        self._start = start

    async def publish_archived_offset(self, replica: str) -> None:
        """Publish this replica's archived offset. Raises LogUnavailable, LogRequestRejected."""
        await self.store.publish_archived_offset(replica, self.archived_to)

    async def delete_replaced_segments(self, only: Container[Segment] | None = None) -> int:
        """Delete the segment files that newer, pruned versions have replaced. Return the number of files deleted.

        If `only` is given, deletion is restricted to those segments. Raises OSError, LogError.
        """
        await self._refresh()
        on_disk = await asyncio.to_thread(self.directory.segments, self._start.nonce)
        replaced_segments = [
            segment for segment in on_disk if self._is_replaced(segment) and (only is None or segment in only)
        ]
        await asyncio.to_thread(self.directory.delete, replaced_segments)
        return len(replaced_segments)

    async def delete_temporary_files(self) -> None:
        """Delete abandoned temporary files, and count the remaining ones as used space. Raises OSError."""
        self._temporary_bytes = await asyncio.to_thread(self.directory.delete_temporary_files)

    def _is_replaced(self, segment: Segment) -> bool:
        """Return whether a more recently pruned segment covers the whole offset range of `segment`."""
        active_segment = self._find_segment(segment.first)
        return active_segment is not None and active_segment.level > segment.level and segment.end <= active_segment.end

    # Reading segments.

    async def read_segment_file(self, offset: int) -> tuple[Segment, bytes] | None:
        """Return the segment that contains `offset` and its verified file, or None. Raises OSError, LogError."""
        segment = self._find_segment(offset)
        if segment is None:
            return None
        with self._recording_damage():
            try:
                return segment, await asyncio.to_thread(self.directory.read_file, segment)
            except OSError, LogCorrupt:
                # A pruned segment may have just replaced the file.
                await self._refresh()
                if self._find_segment(offset) == segment:
                    raise
                return await self.read_segment_file(offset)

    async def fetch_back_to(self, offset: int) -> None:
        """Fetch missing segments from other replicas until the archive covers `offset`, or none are available.

        Segments are fetched newest first, because each segment is verified against its successor's hash chain. Raises
        LogError.
        """
        async with self._fetch_lock:
            while self._fetch_segment is not None and (first_offset := self._first_available_offset) > offset:
                if (data := await self._fetch_segment(first_offset - 1)) is None:
                    return
                try:
                    segment = await asyncio.to_thread(self.directory.add, data)
                except OSError as error:
                    raise LogUnavailable(f"{self.directory.path}: {error}") from error
                await self._link_fetched(segment)
                if self._first_available_offset >= first_offset:
                    return

    async def _link_fetched(self, segment: Segment) -> None:
        """Trust a fetched segment if the hash chain links it to the store.

        The directory is scanned only at either end of a gap, because a scan reads the header of every file.
        """
        oldest = self._segments[0] if self._segments else None
        if (
            oldest is not None
            and (segment.nonce, segment.end, segment.hash_after) == (oldest.nonce, oldest.first, oldest.hash_before)
            and segment.first not in self._untrusted_ends
        ):
            self._segments = [segment, *self._segments]
        else:
            await self._refresh()

    @property
    def _first_available_offset(self) -> int:
        """The first offset of the contiguous range of commits that is available locally."""
        return self._segments[0].first if self.archived_to >= self.start and self._segments else self.start

    async def _load_content(self, offset: int) -> SegmentContent:
        """Return the content of the archived segment that contains `offset`. Raises LogCorrupt, LogUnavailable."""
        with self._recording_damage():
            try:
                return await self._read_content(offset)
            except LogUnavailable, LogCorrupt:
                # Another replica that shares the directory may have just replaced the file.
                previous_segment = self._find_segment(offset)
                await self._refresh()
                if self._find_segment(offset) == previous_segment:
                    raise
                return await self._read_content(offset)

    async def _read_content(self, offset: int) -> SegmentContent:
        """Read the segment that contains `offset`, fetching it from another replica if necessary."""
        segment = self._find_segment(offset)
        if segment is None and time.monotonic() - self._refreshed_s > REFRESH_INTERVAL_S:
            await self._refresh()
            segment = self._find_segment(offset)
        if segment is None:
            await self.fetch_back_to(offset)
            segment = self._find_segment(offset)
        if segment is None:
            raise LogCorrupt(
                f"commit {offset} is missing from the archive in {self.directory.path} (the store "
                f"starts at commit {self._start.next_offset}); copy the missing *.segment files from "
                "another replica's archive or from a backup, and replace any that differ"
            )
        content = self._content_cache.get(segment.first)
        if content is None or content.segment != segment:
            try:
                content = await asyncio.to_thread(self.directory.read, segment)
            except OSError as error:
                raise LogUnavailable(f"{self.directory.segment_path(segment)}: {error}") from error
            self._content_cache[segment.first] = content
            while len(self._content_cache) > MAX_CACHED_SEGMENTS:
                self._content_cache.popitem(last=False)
        self._content_cache.move_to_end(segment.first)
        return content

    def _find_segment(self, offset: int) -> Segment | None:
        index = self._segment_index(offset)
        if index < len(self._segments) and self._segments[index].first <= offset:
            return self._segments[index]
        return None

    def _segment_index(self, offset: int) -> int:
        """Return the index of the first segment that ends after an offset."""
        return bisect_right(self._segments, offset, key=lambda segment: segment.end)

    async def _refresh(self) -> None:
        """Rescan the directory for trusted segments, following the hash chain backwards from the store."""
        self._refreshed_s = time.monotonic()
        try:
            on_disk = await asyncio.to_thread(self.directory.segments, self._start.nonce)
        except OSError as error:
            raise LogUnavailable(f"{self.directory.path}: {error}") from error
        chain: list[Segment] = []
        try:
            newest = await self._find_newest_trusted(on_disk)
        except Trimmed:
            # Trims are rare, so one retry is enough.
            self._start = await self.store.start()
            newest = await self._find_newest_trusted(on_disk)
        on_disk.sort(key=lambda segment: segment.level)
        # If several segments end at the same offset, use the one that has been pruned most often.
        by_end = {(segment.end, segment.hash_after): segment for segment in on_disk}
        while newest is not None:
            chain.append(newest)
            newest = by_end.get((newest.first, newest.hash_before))
        self._segments = chain[::-1]
        self._untrusted_ends = {segment.end for segment in on_disk} - {segment.end for segment in chain}

    async def _find_newest_trusted(self, on_disk: Sequence[Segment]) -> Segment | None:
        """Return the newest segment whose final hash matches the store's hash chain, or None."""
        head = await self.store.head()
        start = self._start
        for segment in sorted(on_disk, key=lambda segment: (segment.end, segment.level), reverse=True):
            if not start.next_offset <= segment.end <= head.next_offset:
                continue
            if segment.end == start.next_offset:
                if segment.hash_after == start.hash:
                    return segment
            elif await self.store.hash_before(segment.end) == segment.hash_after:
                return segment
        return None
