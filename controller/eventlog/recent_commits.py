"""A cache of recent parsed commits, which serves sync sessions that have caught up."""

from collections import deque
from itertools import islice

from souverix.internal.v1 import event_pb2

#: Number of recent commits kept. At 1,000 commits a second, this covers a lag of one second.
MAX_RECENT_COMMITS = 1024

#: Maximum total size of the cached commits: twice a peer's flow-control credit. A peer that is further behind is served
#: from the log. With a 32 MiB cache, a catch-up used 45 MiB more memory and caused a third more page faults.
MAX_RECENT_BYTES = 4 * 1024 * 1024


class RecentCommits:
    """The commits that a replica has applied most recently."""

    def __init__(self) -> None:
        self._commits: deque[tuple[event_pb2.Commit, int]] = deque()
        self._size_bytes = 0

    def add(self, commit: event_pb2.Commit, size_bytes: int) -> None:
        """Appends a commit, and evicts the oldest commits if the cache is full."""
        self._commits.append((commit, size_bytes))
        self._size_bytes += size_bytes
        while len(self._commits) > MAX_RECENT_COMMITS or (
            self._size_bytes > MAX_RECENT_BYTES and len(self._commits) > 1
        ):
            self._size_bytes -= self._commits.popleft()[1]

    def since(self, first_offset: int, max_bytes: int) -> list[event_pb2.Commit] | None:
        """Returns about `max_bytes` of commits starting at `first_offset`, or None on a cache miss."""
        if not self._commits or first_offset < self._commits[0][0].offset:
            return None
        commits, total_bytes = [], 0
        skip_count = first_offset - self._commits[0][0].offset
        for commit, size_bytes in islice(self._commits, skip_count, None):
            commits.append(commit)
            total_bytes += size_bytes
            if total_bytes >= max_bytes:
                break
        return commits
