"""The receiving side of a sync session: validates incoming runs and enforces a child's limits.

Events that exceed a rate limit are dropped, and the child is told to wait. They are not acknowledged, so the child
sends them again when the throttle is lifted. If a child ignores the throttle, the parent later detects a gap in the
stream and the positions are compared again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.child_limits import (
    CATEGORY_BY_LANE,
    LANES_BY_CATEGORY,
    ChildBudget,
    ChildThrottle,
    DataCategory,
)
from federation.sync.link_scope import LinkScope
from souverix.internal.v1 import event_pb2, sync_pb2

_KNOWN_CATEGORIES = frozenset(map(int, DataCategory))

ArrivedRun = tuple[StreamId, event_pb2.Run]


class IntakeLimiter:
    """Enforces a child's rate limits in one session, and reports throttling in credit frames.

    `budget_of` looks up a child's rate limiter by controller ID. It is None if the peer is not rate limited.
    """

    def __init__(
        self,
        state: FederationState,
        scope: LinkScope,
        budget_of: Callable[[str], ChildBudget] | None,
    ) -> None:
        self._budget_of = budget_of
        self._budget: ChildBudget | None = None
        self._state = state
        self._scope = scope
        #: The throttled categories that were last reported to the child.
        self._announced: set[DataCategory] = set()

    def opened(self, controller: str) -> None:
        """Starts enforcing the limits of the peer `controller`."""
        if self._budget_of is not None:
            self._budget = self._budget_of(controller)

    def accepted(self, runs: Sequence[ArrivedRun], now_ms: int) -> list[ArrivedRun]:
        """Returns the runs that are not throttled, and charges their new events against the limits.

        A single frame may overshoot a limit. Upstream events that the child is returning after a log rollback are
        always accepted.
        """
        if self._budget is None:
            return list(runs)
        throttled = {wait.data for wait in self._budget.waits(now_ms)}
        accepted_runs = []
        for stream, run in runs:
            if self._scope.is_from_below(stream):
                category = CATEGORY_BY_LANE[stream.lane]
                if category in throttled:
                    continue
                new_events = run.events[
                    max(0, self._state.received(stream) + 1 - run.first_sequence) :
                ]
                # Do not count the empty placeholders of compacted events.
                self._budget.take(
                    category, len(new_events) - new_events.count(b""), sum(map(len, new_events))
                )
            accepted_runs.append((stream, run))
        return accepted_runs

    def credit(self, size: int, now_ms: int) -> sync_pb2.Frame:
        """Builds a frame that returns `size` bytes of credit and lists the active throttles."""
        waits = self._budget.waits(now_ms) if self._budget is not None else []
        self._announced = {wait.data for wait in waits}
        return sync_pb2.Frame(
            credit=sync_pb2.Credit(
                bytes=size,
                waits=[
                    sync_pb2.Wait(
                        data=f"LIMITED_DATA_{wait.data.name}",
                        remaining_ms=wait.until_ms - now_ms,
                        reason=wait.reason,
                    )
                    for wait in waits
                ],
            )
        )

    def wait_updates(self, now_ms: int) -> list[sync_pb2.Frame]:
        """Returns a frame to notify the child if the throttled categories have changed."""
        if self._budget is None:
            return []
        throttled = {wait.data for wait in self._budget.waits(now_ms)}
        return [self.credit(0, now_ms)] if throttled != self._announced else []


def parse_throttles(credit: sync_pb2.Credit, now_ms: int) -> tuple[ChildThrottle, ...]:
    """Returns the throttles in a parent's credit frame, skipping categories that this release does not know."""
    return tuple(
        ChildThrottle(DataCategory(wait.data), now_ms + wait.remaining_ms, wait.reason)
        for wait in credit.waits
        if wait.data in _KNOWN_CATEGORIES
    )


def throttled_lanes(waits: Iterable[ChildThrottle]) -> frozenset[Lane]:
    """Returns the lanes that the throttles pause."""
    return frozenset(lane for throttle in waits for lane in LANES_BY_CATEGORY[throttle.data])
