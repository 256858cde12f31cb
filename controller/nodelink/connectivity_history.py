"""Rate-limits the recording of each node's connectivity transitions.

A flapping link can change mode many times per second, and every record is replicated. Each node therefore has a token
bucket. While the bucket is empty, only the latest change is retained. That change is recorded when a token becomes
available, if it still differs from the recorded mode.

The loss of a recorded connection is never delayed, because a dead node would be shown as LIVE in the meantime. Each
such record follows the rate-limited record of a connection, so the exemption at most doubles the rate.
"""

from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.connectivity.table import ModeChange
from controller.scheduling.token_bucket import TokenBucket

#: Burst limit for one node's transitions.
TRANSITIONS_BURST = 6

#: Sustained rate limit for one node's transitions: 2,880 per day, plus the losses of recorded connections.
TRANSITIONS_PER_S = 1 / 30

#: Number of token buckets at which idle buckets are evicted. The threshold grows to twice the number of active nodes.
MAX_TRACKED_NODES = 20_000

#: While at least this many changes are queued, RETURNING and REPLAYING are only recorded after `TRANSIENT_DELAY_S`.
#: Most reconnects finish sooner, and so produce at most one event.
STORM_NODES = 10
TRANSIENT_DELAY_S = 3.0


class PendingChange(NamedTuple):
    """A mode change that has not been recorded yet."""

    change: ModeChange
    #: Earlier changes that were not recorded because of the rate limit.
    coalesced: int = 0
    #: The relay ID and agent instance ID of a link that may have closed before they could be recorded.
    path: tuple[str, str] | None = None


class ChangeQueue:
    """Queues the latest unrecorded transition of each node. Times are monotonic seconds.

    `ends_recorded_connection` tells whether a change is exempt from the rate limit. It is called at most once per
    change, in `pop_due`, so the caller must have committed the previous result of `pop_due` by then.
    """

    def __init__(self, ends_recorded_connection: Callable[[ModeChange], bool]) -> None:
        self._ends_recorded_connection = ends_recorded_connection
        self._pending: dict[str, PendingChange] = {}
        #: The nodes whose pending change is known not to be exempt from the rate limit.
        self._limited_nodes: set[str] = set()
        self._limiters: dict[str, TokenBucket] = {}
        #: Number of token buckets that triggers eviction. It grows with the active nodes to amortize the cost of the
        #: scan.
        self._max_tracked = MAX_TRACKED_NODES

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, change: ModeChange, path: tuple[str, str] | None = None) -> None:
        """Queues a change. It replaces any pending change for the same node, and takes over its place in the queue."""
        earlier_change = self._pending.get(change.node)
        coalesced_count = earlier_change.coalesced + 1 if earlier_change is not None else 0
        self._pending[change.node] = PendingChange(change, coalesced_count, path)
        self._limited_nodes.discard(change.node)

    def pop_due(self, now_s: float, limit: int) -> list[PendingChange]:
        """Removes and returns at most `limit` transitions that are due."""
        due_nodes = (
            node
            for node in self._pending
            if self._compute_remaining_delay_s(node, now_s) <= 0
            and (self._get_limiter(node, now_s).take(now_s) or self._is_exempt(node))
        )
        nodes = list(islice(due_nodes, limit))
        self._limited_nodes.difference_update(nodes)
        return [self._pending.pop(node) for node in nodes]

    def wait_s(self, now_s: float) -> float | None:
        """Returns the seconds until the next transition is due, or None if the queue is empty."""
        waits_s = (
            max(self._compute_remaining_delay_s(node, now_s), self._get_limiter(node, now_s).wait_s(now_s))
            for node in self._pending
        )
        return min(waits_s, default=None)

    def clear(self) -> None:
        """Drops all pending transitions. Modes are determined again in the next leadership term."""
        self._pending.clear()
        self._limited_nodes.clear()

    def _is_exempt(self, node: str) -> bool:
        if node in self._limited_nodes:
            return False
        if self._ends_recorded_connection(self._pending[node].change):
            return True
        self._limited_nodes.add(node)
        return False

    def _compute_remaining_delay_s(self, node: str, now_s: float) -> float:
        """Returns how much longer to delay a transient change that is likely to be superseded."""
        change = self._pending[node].change
        is_transient = change.mode in (Mode.RETURNING, Mode.REPLAYING)
        return change.at_s + TRANSIENT_DELAY_S - now_s if is_transient and len(self._pending) >= STORM_NODES else 0.0

    def _get_limiter(self, node: str, now_s: float) -> TokenBucket:
        limiter = self._limiters.get(node)
        if limiter is None:
            if len(self._limiters) >= self._max_tracked:
                self._limiters = {
                    node_id: bucket for node_id, bucket in self._limiters.items() if not bucket.is_full(now_s)
                }
                self._max_tracked = max(MAX_TRACKED_NODES, 2 * len(self._limiters))
            limiter = TokenBucket(TRANSITIONS_PER_S, TRANSITIONS_BURST, now_s)
            self._limiters[node] = limiter
        return limiter
