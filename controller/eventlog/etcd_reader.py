"""Reads commits from etcd: in pages of limited size, or as an endless tail.

The next page is fetched while the caller works on the present one. At the end of the log, the tail changes from reading
to watching.
"""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from controller.eventlog.encoding import Chain, decode_head
from controller.eventlog.errors import LogRefused, Trimmed
from controller.eventlog.etcd.client import Etcd, prefix_end
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import (
    Compacted,
    EtcdError,
    EtcdRefused,
    EtcdUnavailable,
    ReplyTooLarge,
)
from controller.eventlog.etcd_layout import Layout
from controller.eventlog.port import MAX_COMMIT_BYTES, CommitAt
from souverix.etcdrpc import etcdrpc_pb2 as pb

PAGE_BYTES = 4 * MAX_COMMIT_BYTES
"""Target size of a page: larger pages gain no throughput, and two are held at a time."""
FIRST_PAGE_COMMITS = 16
"""Number of commits in the first page, when their sizes are not known yet."""
MAX_UNSIZED_PAGE_COMMITS = 256
"""Maximum number of commits in a page while their sizes are not known, because etcd limits a range only by its number
of keys. If the largest commits follow small ones, the server prepares this many MiB. We then refuse the answer by its
announced size, and request less.
"""
NEAR_COMMITS = 256
"""Maximum distance from the end of the last page at which a read still counts as sequential: a reader that selects
commits skips some.
"""
PAGE_GROWTH = 2
"""Maximum growth from one page to the next, so that a log of mixed sizes rarely exceeds the limit. Pages shrink
at once.
"""

MAX_PAGE_COMMITS = 4096
"""Maximum number of commits in one page. A larger page of small commits saves nothing compared with its round trip."""

_log = logging.getLogger(__name__)


class CommitSizes:
    """The sizes of consecutive commits, four bytes each. etcd limits a range only by its number of keys."""

    def __init__(self) -> None:
        self._first = 0
        self._sizes = array("I")

    def note(self, offset: int, size: int) -> None:
        """Record the size of a commit. If it does not follow the known commits, they are forgotten."""
        end = self._first + len(self._sizes)
        if offset == end:
            self._sizes.append(size)
        elif not self._first <= offset < end:
            self._first = offset
            self._sizes = array("I", (size,))

    def forget(self) -> None:
        """Forget all sizes, because they were wrong: the store now holds another log."""
        self._sizes = array("I")

    def fitting(self, first_offset: int, max_bytes: int) -> int:
        """Return how many commits from an offset on fit into `max_bytes`, at least one; 0 if unknown."""
        index = first_offset - self._first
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

    def __init__(self, etcd: Etcd, layout: Layout) -> None:
        self._etcd = etcd
        self._layout = layout
        self._end = prefix_end(layout.commits)
        self._page_commits = FIRST_PAGE_COMMITS
        self._sizes = CommitSizes()
        #: The next page, fetched ahead while a caller reads continuously.
        self._prefetch: asyncio.Task[pb.RangeResponse] | None = None
        self._read_until = 0

    def appended(self, offset: int, size: int) -> None:
        """Record the size of a commit that was just appended, so that a later read can choose a fitting page."""
        self._sizes.note(offset, size)

    async def page(self, first_offset: int, max_bytes: int = PAGE_BYTES) -> pb.RangeResponse:
        """Return about `max_bytes` of stored commits from an offset on. Raises EtcdError, Trimmed."""
        page = await self._page(first_offset, max_bytes)
        if not page.kvs or self._layout.offset_of(page.kvs[0].key) != first_offset:
            await self.refuse_trimmed(first_offset)
        return page

    async def refuse_trimmed(self, offset: int) -> None:
        """Raise Trimmed if etcd's part of the log begins after an offset. Raises EtcdError."""
        reply = await self._etcd.range(self._layout.start)
        if reply.kvs:
            start = decode_head(reply.kvs[0].value).next_offset
            if offset < start:
                raise Trimmed(start)

    async def _page(self, first_offset: int, max_bytes: int) -> pb.RangeResponse:
        key = self._layout.commit(first_offset)
        while True:
            known = self._sizes.fitting(first_offset, max_bytes)
            limit = known or self._page_commits
            try:
                # Name the last key instead of an open end: etcd counts all keys of a range, even if it returns only a
                # few.
                end = self._layout.commit(first_offset + limit)
                page = await self._etcd.range(key, end, limit=limit)
                if not page.kvs:
                    page = await self._etcd.range(key, self._end, limit=1)
            except ReplyTooLarge:
                self._page_commits = max(1, min(limit // 2, PAGE_BYTES // MAX_COMMIT_BYTES))
                self._sizes.forget()
                continue
            if known:
                return page
            if page.kvs:
                largest = max(len(kv.value) for kv in page.kvs)
                fitting = min(max_bytes // largest, limit * PAGE_GROWTH, MAX_UNSIZED_PAGE_COMMITS)
                self._page_commits = max(1, fitting)
            return page

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read, but raises EtcdError, LogCorrupt and Trimmed.

        If the caller continues where the last page ended, or a little later, the next page is fetched ahead.
        """
        kvs = await self._prefetched(first_offset) or (await self.page(first_offset, max_bytes)).kvs
        chain = Chain(first_offset)
        commits: list[CommitAt] = []
        remaining_bytes = max_bytes
        for kv in kvs:
            commit = chain.take(self._layout.offset_of(kv.key), kv.value)
            remaining_bytes -= len(commit[1])
            if commits and remaining_bytes < 0:
                break
            commits.append(commit)
            self._sizes.note(commit[0], len(commit[1]))
        is_sequential = 0 <= first_offset - self._read_until <= NEAR_COMMITS
        self._read_until = chain.next_offset
        if is_sequential and commits:
            await self.close()
            self._prefetch = asyncio.create_task(self.page(chain.next_offset, max_bytes))
        return commits

    async def close(self) -> None:
        """Cancel the fetch of the next page."""
        prefetch, self._prefetch = self._prefetch, None
        if prefetch is not None:
            prefetch.cancel()
            await asyncio.gather(prefetch, return_exceptions=True)

    async def _prefetched(self, first_offset: int) -> Sequence[pb.KeyValue]:
        """Return commits from an offset if they were fetched ahead; empty if not, or if the fetch failed."""
        prefetch, self._prefetch = self._prefetch, None
        if prefetch is None:
            return ()
        try:
            kvs = (await prefetch).kvs
        except (EtcdError, Trimmed):
            return ()
        if not kvs:
            return ()
        skipped = first_offset - self._layout.offset_of(kvs[0].key)
        return kvs[skipped:] if 0 <= skipped < len(kvs) else ()

    async def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt], None]:
        """Implements Log.follow. Raises `LogRefused` if etcd refuses the request."""
        chain = Chain(first_offset)
        backoff = RetryBackoff()
        while True:
            try:
                revision = 0
                async with aclosing(self._to_the_end(chain.next_offset)) as pages:
                    async for page in pages:
                        revision = page.header.revision
                        if page.kvs:
                            yield [self._verified(chain, kv) for kv in page.kvs]
                changes_from = self._etcd.watch(
                    self._layout.commits, self._end, start_revision=revision + 1
                )
                async with aclosing(changes_from) as watch:
                    async for changes in watch:
                        backoff.reset()
                        appended = [event.kv for event in changes if event.type == pb.Event.PUT]
                        if appended:
                            if appended[0].key != self._layout.commit(chain.next_offset):
                                break  # Only a read can tell whether the gap is in the watch or in the log.
                            yield [self._verified(chain, kv) for kv in appended]
                        elif not changes and (await self.page(chain.next_offset)).kvs:
                            break  # The watch is stalled.
            except (Compacted, EtcdUnavailable) as error:
                _log.info("watch of %s interrupted: %s; retrying", self._layout.prefix, error)
                await asyncio.sleep(backoff.next_s())
            except EtcdRefused as error:
                raise LogRefused(str(error)) from error

    async def _to_the_end(self, first_offset: int) -> AsyncGenerator[pb.RangeResponse, None]:
        """Yield pages from the offset on, the last one empty. Fetches the next page while the caller uses one."""
        fetching = asyncio.create_task(self.page(first_offset))
        try:
            while True:
                page = await fetching
                if not page.kvs:
                    yield page
                    return
                next_offset = self._layout.offset_of(page.kvs[-1].key) + 1
                fetching = asyncio.create_task(self.page(next_offset))
                yield page
        finally:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)

    def _verified(self, chain: Chain, kv: pb.KeyValue) -> CommitAt:
        return chain.take(self._layout.offset_of(kv.key), kv.value)
