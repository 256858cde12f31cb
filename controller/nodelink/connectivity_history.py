"""Limits how many connectivity transitions of a node are recorded.

A link that flaps can change its mode many times per second, and each record costs the whole fleet a little. So a node
may change a few times at once, and then only at a steady rate. In between only the last change is kept. It is recorded
when the rate allows, if it still differs from the recorded mode.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.connectivity.table import Change
from controller.scheduling.token_bucket import TokenBucket

#: Transitions of one node that may be recorded at once.
TRANSITIONS_BURST = 6

#: Transitions of one node recorded per second in the long run: at most 2,880 a day, however often the link flaps.
TRANSITIONS_PER_S = 1 / 30

#: Nodes whose rate is remembered before idle ones are dropped. If more nodes than this are active, the limit becomes
#: twice their number.
MAX_TRACKED_NODES = 20_000

#: While this many nodes wait to be recorded, RETURNING and REPLAYING are recorded only once they have lasted for
#: `PASSING_S`. Most returns are over by then, and cause one event or none.
STORM_NODES = 10
PASSING_S = 3.0


class PendingChange(NamedTuple):
    """A change of a node's mode that waits to be recorded."""

    change: Change
    #: Earlier changes that were not recorded because of the rate limit.
    coalesced: int = 0
    #: Relay and run of a link that has closed, and may be too short for them to be recorded otherwise.
    path: tuple[str, str] | None = None


class ChangeQueue:
    """Transitions that wait to be recorded, only the last one of each node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._waiting: dict[str, PendingChange] = {}
        self._rates: dict[str, TokenBucket] = {}
        #: Number of remembered rates at which idle ones are dropped. It grows, so that this search stays rare for each
        #: node even if many nodes change at once.
        self._max_tracked = MAX_TRACKED_NODES

    def __len__(self) -> int:
        return len(self._waiting)

    def note(self, change: Change, path: tuple[str, str] | None = None) -> None:
        """Adds a change. It replaces an earlier one of the same node."""
        earlier = self._waiting.pop(change.node, None)
        coalesced = earlier.coalesced + 1 if earlier is not None else 0
        self._waiting[change.node] = PendingChange(change, coalesced, path)

    def take_due(self, now_s: float, limit: int) -> list[PendingChange]:
        """Removes and returns at most `limit` transitions that are due."""
        due = (
            node
            for node in self._waiting
            if self._held_s(node, now_s) <= 0 and self._rate_of(node, now_s).take(now_s)
        )
        return [self._waiting.pop(node) for node in list(islice(due, limit))]

    def wait_s(self, now_s: float) -> float | None:
        """Returns the seconds until the next transition is due, or None if none waits."""
        waits_s = (
            max(self._held_s(node, now_s), self._rate_of(node, now_s).wait_s(now_s))
            for node in self._waiting
        )
        return min(waits_s, default=None)

    def clear(self) -> None:
        """Drops all waiting transitions. The next leadership determines the modes itself."""
        self._waiting.clear()

    def _held_s(self, node: str, now_s: float) -> float:
        """Returns for how long a change is still held back because it will probably be replaced."""
        change = self._waiting[node].change
        is_passing = change.mode in (Mode.RETURNING, Mode.REPLAYING)
        return (
            change.at_s + PASSING_S - now_s
            if is_passing and len(self._waiting) >= STORM_NODES
            else 0.0
        )

    def _rate_of(self, node: str, now_s: float) -> TokenBucket:
        rate = self._rates.get(node)
        if rate is None:
            if len(self._rates) >= self._max_tracked:
                self._rates = {n: r for n, r in self._rates.items() if not r.is_full(now_s)}
                self._max_tracked = max(MAX_TRACKED_NODES, 2 * len(self._rates))
            rate = TokenBucket(TRANSITIONS_PER_S, TRANSITIONS_BURST, now_s)
            self._rates[node] = rate
        return rate
