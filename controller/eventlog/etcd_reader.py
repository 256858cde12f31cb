"""Reads commits from etcd, either in size-limited pages or by tailing the log.

The next page is prefetched while the caller processes the current one. Tailing switches from range reads to a watch
when it reaches the end of the log.
"""

import asyncio
import logging
from array import array
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from controller.eventlog.encoding import ChainVerifier, damaged_log, decode_head
from controller.eventlog.errors import LogCorrupt, LogRequestRejected, Trimmed
from controller.eventlog.etcd.client import Etcd, prefix_end
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import Compacted, EtcdError, EtcdRequestRejected, EtcdUnavailable, ReplyTooLarge
from controller.eventlog.etcd_layout import KeyLayout
from controller.eventlog.port import MAX_COMMIT_BYTES, CommitAt
from souverix.etcdrpc import etcdrpc_pb2 as pb

PAGE_BYTES = 4 * MAX_COMMIT_BYTES
"""Target page size. Larger pages do not improve throughput, and two pages are in memory at a time."""
FIRST_PAGE_COMMITS = 16
"""Number of commits in the first page, when their sizes are not known yet."""
MAX_UNSIZED_PAGE_COMMITS = 256
"""Maximum number of commits per page when their sizes are unknown.

etcd limits a range by key count, not by size. If maximum-size commits follow small ones, the server builds a response
of this many MiB. The client then rejects the response based on its length prefix and requests a smaller page.
"""
MAX_SEQUENTIAL_GAP_COMMITS = 256
"""A read is considered sequential if it starts within this many commits after the previous page. Readers that filter
the log skip some commits.
"""
PAGE_GROWTH = 2
"""Maximum growth factor between pages, so that a log with mixed commit sizes rarely exceeds the message limit. Pages
shrink immediately.
"""

MAX_PAGE_COMMITS = 4096
"""Maximum number of commits per page. At this size, the round-trip overhead is already negligible."""

MAX_CACHED_SIZES = 2_000_000
"""Maximum number of cached commit sizes (8 MB). Half as many small commits fill the default log budget."""

_log = logging.getLogger(__name__)


class CommitSizes:
    """Caches the sizes of consecutive commits, to convert a byte limit into the key limit that etcd requires."""

    def __init__(self) -> None:
        self._first_offset = 0
        self._sizes = array("I")

    def record(self, offset: int, size: int) -> None:
        """Record the size of a commit. The cache is reset if the offset is not contiguous with the cached range."""
        end = self._first_offset + len(self._sizes)
        if offset == end:
            self._sizes.append(size)
            if len(self._sizes) > MAX_CACHED_SIZES:
                del self._sizes[: MAX_CACHED_SIZES // 2]
                self._first_offset += MAX_CACHED_SIZES // 2
        elif not self._first_offset <= offset < end:
            self._first_offset = offset
            self._sizes = array("I", (size,))

    def clear(self) -> None:
        """Discard all cached sizes, which become stale when the log is replaced."""
        self._sizes = array("I")

    def count_fitting(self, first_offset: int, max_bytes: int) -> int:
        """Return how many commits starting at `first_offset` fit in `max_bytes` (at least 1), or 0 if unknown."""
        index = first_offset - self._first_offset
        if not 0 <= index < len(self._sizes):
            return 0
        count = total_bytes = 0
        for size in self._sizes[index : index + MAX_PAGE_COMMITS]:
            total_bytes += size
            if total_bytes > max_bytes:
                break
            count += 1
        return max(1, count)


class CommitReader:
    """Reads the commits of one log."""

    def __init__(self, etcd: Etcd, layout: KeyLayout) -> None:
        self._etcd = etcd
        self._layout = layout
        self._range_end = prefix_end(layout.commits_prefix)
        self._page_commits = FIRST_PAGE_COMMITS
        self._sizes = CommitSizes()
        #: Prefetches the next page during sequential reads.
        self._prefetch: asyncio.Task[pb.RangeResponse] | None = None
        self._read_until = 0

    def record_append(self, offset: int, size_bytes: int) -> None:
        """Record the size of a newly appended commit, so that later reads can size their pages accurately."""
        self._sizes.record(offset, size_bytes)

    async def read_page(self, first_offset: int, max_bytes: int = PAGE_BYTES) -> pb.RangeResponse:
        """Read about `max_bytes` of stored commits from `first_offset`. Raises EtcdError, LogCorrupt, Trimmed."""
        page = await self._fetch_page(first_offset, max_bytes)
        if not page.kvs or self._layout.parse_offset(page.kvs[0].key) != first_offset:
            await self.require_not_trimmed(first_offset)
        if not page.kvs:
            await self._require_end(first_offset, page.header.revision)
        return page

    async def _require_end(self, offset: int, revision: int) -> None:
        """Raise LogCorrupt if the head was already beyond `offset` at a revision that had no such commit."""
        for head in (await self._etcd.range(self._layout.head)).kvs:
            if head.mod_revision <= revision and decode_head(head.value).next_offset > offset:
                raise damaged_log(f"commit {offset} is missing")

    async def require_not_trimmed(self, offset: int) -> None:
        """Raise Trimmed if the commit at `offset` has been trimmed from etcd. Also raises EtcdError."""
        reply = await self._etcd.range(self._layout.start)
        if reply.kvs:
            start_offset = decode_head(reply.kvs[0].value).next_offset
            if offset < start_offset:
                raise Trimmed(start_offset)

    async def _fetch_page(self, first_offset: int, max_bytes: int) -> pb.RangeResponse:
        key = self._layout.commit_key(first_offset)
        while True:
            known_count = self._sizes.count_fitting(first_offset, max_bytes)
            limit = known_count or self._page_commits
            try:
                # Bound the range, because etcd counts all keys in a range even if it returns only a few.
                end = self._layout.commit_key(first_offset + limit)
                page = await self._etcd.range(key, end, limit=limit)
                if not page.kvs:
                    page = await self._etcd.range(key, self._range_end, limit=1)
            except ReplyTooLarge:
                self._page_commits = max(1, min(limit // 2, PAGE_BYTES // MAX_COMMIT_BYTES))
                self._sizes.clear()
                continue
            if known_count:
                return page
            if page.kvs:
                largest_bytes = max(len(kv.value) for kv in page.kvs)
                page_commits = min(max_bytes // largest_bytes, limit * PAGE_GROWTH, MAX_UNSIZED_PAGE_COMMITS)
                self._page_commits = max(1, page_commits)
            return page

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read, but raises EtcdError, LogCorrupt and Trimmed.

        A sequential read prefetches the next page.
        """
        kvs = await self._consume_prefetch(first_offset) or (await self.read_page(first_offset, max_bytes)).kvs
        chain = ChainVerifier(first_offset)
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        for kv in kvs:
            commit = chain.verify_next(self._layout.parse_offset(kv.key), kv.value)
            remaining_bytes -= len(commit[1])
            if commits and remaining_bytes < 0:
                break
            commits.append(commit)
            self._sizes.record(commit[0], len(commit[1]))
        is_sequential = 0 <= first_offset - self._read_until <= MAX_SEQUENTIAL_GAP_COMMITS
        self._read_until = chain.next_offset
        if is_sequential and commits:
            await self.close()
            self._prefetch = asyncio.create_task(self.read_page(chain.next_offset, max_bytes))
        return commits

    async def close(self) -> None:
        """Cancel any pending prefetch."""
        prefetch, self._prefetch = self._prefetch, None
        if prefetch is not None:
            prefetch.cancel()
            await asyncio.gather(prefetch, return_exceptions=True)

    async def _consume_prefetch(self, first_offset: int) -> Sequence[pb.KeyValue]:
        """Return the prefetched commits starting at `first_offset`, or nothing if the prefetch missed or failed."""
        prefetch, self._prefetch = self._prefetch, None
        if prefetch is None:
            return ()
        try:
            kvs = (await prefetch).kvs
        except EtcdError, LogCorrupt, Trimmed:
            return ()
        if not kvs:
            return ()
        skip_count = first_offset - self._layout.parse_offset(kvs[0].key)
        return kvs[skip_count:] if 0 <= skip_count < len(kvs) else ()

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
        """Implements Log.follow. Raises `LogRequestRejected` if etcd rejects the request."""
        chain = ChainVerifier(first_offset)
        backoff = RetryBackoff()
        while True:
            try:
                revision = 0
                async with aclosing(self._read_to_end(chain.next_offset)) as pages:
                    async for page in pages:
                        revision = page.header.revision
                        if page.kvs:
                            yield [self._verify_commit(chain, kv) for kv in page.kvs]
                watch_stream = self._etcd.watch(
                    self._layout.commits_prefix, self._range_end, start_revision=revision + 1
                )
                async with aclosing(watch_stream) as watch:
                    async for changes in watch:
                        backoff.reset()
                        new_kvs = [event.kv for event in changes if event.type == pb.Event.PUT]
                        if new_kvs:
                            if new_kvs[0].key != self._layout.commit_key(chain.next_offset):
                                break  # Only a read can tell whether the gap is in the watch or in the log.
                            yield [self._verify_commit(chain, kv) for kv in new_kvs]
                        elif not changes and (await self.read_page(chain.next_offset)).kvs:
                            break  # The watch is stalled.
            except (Compacted, EtcdUnavailable) as error:
                _log.info("watch of %s interrupted: %s; retrying", self._layout.prefix, error)
                await asyncio.sleep(backoff.next_s())
            except EtcdRequestRejected as error:
                raise LogRequestRejected(str(error)) from error

    async def _read_to_end(self, first_offset: int) -> AsyncGenerator[pb.RangeResponse]:
        """Yield prefetched pages from `first_offset` to the end of the log. The last page is empty."""
        fetch_task = asyncio.create_task(self.read_page(first_offset))
        try:
            while True:
                page = await fetch_task
                if not page.kvs:
                    yield page
                    return
                next_offset = self._layout.parse_offset(page.kvs[-1].key) + 1
                fetch_task = asyncio.create_task(self.read_page(next_offset))
                yield page
        finally:
            fetch_task.cancel()
            await asyncio.gather(fetch_task, return_exceptions=True)

    def _verify_commit(self, chain: ChainVerifier, kv: pb.KeyValue) -> CommitAt:
        return chain.verify_next(self._layout.parse_offset(kv.key), kv.value)
