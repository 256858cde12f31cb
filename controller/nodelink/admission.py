"""Limits the rate at which nodes reconnect. Each node gets a reserved time.

If there is no room now, the node is told a time that is reserved for it. A node that comes at its time is admitted,
however many others ask, so none starves. Reserved times are one slot apart, plus a random delay of a part of a second.
Nodes without a backlog have their own schedule, because they cost little and do not need to wait for a replay.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from controller.scheduling.token_bucket import TokenBucket

#: Seconds' worth of the rate that may be admitted at once after an idle time.
BURST_S = 0.5

#: Largest random delay added to a reserved time, in seconds. The differences between clocks and links are larger
#: anyway.
JITTER_S = 0.5

#: Seconds that a reserved time is kept for a node that does not come. An agent waits up to a fifth longer than told,
#: and it obeys at most five minutes.
RESERVATION_TTL_S = 120.0

#: Rate limit for nodes whose reserved time has come, as a multiple of the normal rate. It is above 1 because many can
#: be due at once, for instance after many said hello in one second and the controller was busy.
DUE_RATE_FACTOR = 1.5

#: Seconds that a node may come too early, because its clock rounds.
EARLY_S = 0.05

#: Longest wait that a node is told: agents obey no longer one. The node then asks again and keeps its slot.
MAX_WAIT_S = 300.0


class SlotSchedule:
    """Slots at a steady rate. Times are monotonic seconds. `chance` returns random numbers in [0, 1)."""

    def __init__(self, per_s: float, max_reserved: int, chance: Callable[[], float]) -> None:
        self._slot_s = 1 / per_s
        self._burst_s = max(BURST_S, self._slot_s)
        self._max_reserved = max_reserved
        self._chance = chance
        self._due = TokenBucket(
            DUE_RATE_FACTOR * per_s, max(1, round(per_s * BURST_S)), float("-inf")
        )
        self._next_s = float("-inf")
        self._reserved: dict[str, float] = {}
        self._by_time: deque[tuple[float, str]] = deque()

    @property
    def reserved(self) -> int:
        """Number of nodes with a reserved time."""
        return len(self._reserved)

    def reserve(self, node: str, now_s: float) -> float:
        """Returns the seconds that a node must wait. 0 admits it now and uses up its slot."""
        self._forget_missed(now_s)
        due_s = self._reserved.get(node)
        if due_s is None:
            slot_s = max(self._next_s, now_s - self._burst_s)
            if slot_s <= now_s:
                self._next_s = slot_s + self._slot_s
                return 0.0
            due_s = slot_s + JITTER_S * self._chance()
            if len(self._reserved) >= self._max_reserved:
                return min(due_s - now_s, MAX_WAIT_S)
            self._next_s = slot_s + self._slot_s
            self._reserved[node] = due_s
            self._by_time.append((due_s, node))
        if now_s >= due_s - EARLY_S:
            if not self._due.take(now_s):
                return self._due.wait_s(now_s) + JITTER_S * self._chance()
            del self._reserved[node]
            return 0.0
        return min(due_s - now_s, MAX_WAIT_S)

    def _forget_missed(self, now_s: float) -> None:
        while self._by_time and self._by_time[0][0] + RESERVATION_TTL_S < now_s:
            due_s, node = self._by_time.popleft()
            if self._reserved.get(node) == due_s:
                del self._reserved[node]


class ReconnectLimiter:
    """The two schedules of one replica: nodes with a backlog, and nodes without one."""

    def __init__(
        self,
        reconnect_limit_per_s: float,
        arrivals_per_s: float,
        max_reserved: int,
        chance: Callable[[], float],
    ) -> None:
        self._behind = SlotSchedule(reconnect_limit_per_s, max_reserved, chance)
        self._in_sync = SlotSchedule(arrivals_per_s, max_reserved, chance)

    @property
    def deferred(self) -> int:
        """Number of nodes with a reserved time."""
        return self._behind.reserved + self._in_sync.reserved

    def reserve(self, node: str, *, is_behind: bool, now_s: float) -> float:
        """Like `SlotSchedule.reserve`, on the schedule for nodes with or without a backlog."""
        return (self._behind if is_behind else self._in_sync).reserve(node, now_s)
