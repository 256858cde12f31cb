"""Delays a commit until the clients that are writing concurrently have all sent their next request.

A commit costs several times as much as one more write in it. gRPC hands RPCs to the event loop one at a time, through
another thread, so on a busy host they arrive milliseconds apart even if many clients are waiting. A journal that
committed whatever had arrived would then spend its time on commits of one or two writes.

The number of concurrent clients is estimated at the end of each commit: those that it answers, plus those that arrived
during it. For example, if a commit answers three clients and two more are queued, the next commit waits for five
requests. A client that sends one request at a time is never delayed.

The estimate is wrong when clients finish, or send at their own pace. The wait is therefore limited in proportion to the
duration of the last commit, which is the cost that waiting can save, and which grows with the host's load.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

#: Larger batches save little more, and a second batch can be accepted while the log stores the first.
MAX_EXPECTED_CLIENTS = 32

#: While requests keep arriving, a commit waits for at most this many times the duration of the last commit.
MAX_DELAY_COMMITS = 3

#: A longer commit counts as this long, so that a stalled disk does not also delay the next commit.
MAX_COUNTED_COMMIT_S = 0.1


class ConcurrentClients:
    """Tracks the clients of one journal. `get_queue_length` returns the number of requests in the journal's queue."""

    def __init__(self, get_queue_length: Callable[[], int]) -> None:
        self._get_queue_length = get_queue_length
        self._loop = asyncio.get_running_loop()
        self._expected_count = 0
        #: Client requests that have arrived since the last commit started.
        self._arrived_count = 0
        self._last_activity_s = 0.0
        self._commit_duration_s = 0.0
        self._wait_until_s = 0.0
        self._all_arrived = asyncio.Event()

    def on_request(self) -> None:
        """Records that a client's request has been queued."""
        self._arrived_count += 1
        self._last_activity_s = self._loop.time()
        if self._get_queue_length() >= self._expected_count:
            self._all_arrived.set()

    async def wait(self) -> None:
        """Returns when the expected clients have arrived, or when none has for the duration of a commit."""
        while self._get_queue_length() < self._expected_count:
            last_activity_s = self._last_activity_s
            deadline_s = min(self._wait_until_s, last_activity_s + self._commit_duration_s)
            if deadline_s <= self._loop.time():
                return
            self._all_arrived.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    await self._all_arrived.wait()
            if self._last_activity_s == last_activity_s or deadline_s == self._wait_until_s:
                return

    @contextlib.contextmanager
    def committing(self) -> Iterator[None]:
        """Wraps a commit of the queued requests, and then estimates the number of clients for the next commit."""
        answered_count, self._arrived_count = self._arrived_count, 0
        start_s = self._loop.time()
        yield
        if answered_count:
            self._expected_count = min(answered_count + self._arrived_count, MAX_EXPECTED_CLIENTS)
            self._last_activity_s = end_s = self._loop.time()
            self._commit_duration_s = min(end_s - start_s, MAX_COUNTED_COMMIT_S)
            self._wait_until_s = end_s + MAX_DELAY_COMMITS * self._commit_duration_s
