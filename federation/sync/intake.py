"""Holds a child to its limits in one session: what arrives beyond them is dropped, and the child is told to wait.

Nothing is lost. Events that are dropped are not acknowledged, so the child keeps them. It sends them again when the
parent no longer tells it to wait. A child that does not know these messages sends on, is found to leave a gap later,
and compares positions again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.child_limits import DATA_OF, LANES, ChildBudget, Limited, Wait
from federation.sync.link_scope import LinkScope
from souverix.internal.v1 import event_pb2, sync_pb2

_KNOWN = frozenset(map(int, Limited))

ArrivedRun = tuple[StreamId, event_pb2.Run]


class Intake:
    """What a session accepts, and the credit that it returns.

    `budget_of` returns what a child may still send, by the id of its controller. None if the peer has no limits.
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
        #: What the child was last told to keep.
        self._announced: set[Limited] = set()

    def opened(self, controller: str) -> None:
        """Applies the limits of this peer from now on."""
        if self._budget_of is not None:
            self._budget = self._budget_of(controller)

    def accepted(self, runs: Sequence[ArrivedRun], now_ms: int) -> list[ArrivedRun]:
        """Returns the runs of a frame that the child may send now, and counts their new events.

        A frame can exceed a limit by its own size. What others wrote above the child, and it only gives back after a
        log was set back, is always accepted.
        """
        if self._budget is None:
            return list(runs)
        waiting = {wait.data for wait in self._budget.waits(now_ms)}
        accepted = []
        for stream, run in runs:
            if self._scope.is_from_below(stream):
                data = DATA_OF[stream.lane]
                if data in waiting:
                    continue
                new = run.events[max(0, self._state.received(stream) + 1 - run.first_sequence) :]
                # Old events that were removed have left empty entries.
                self._budget.take(data, len(new) - new.count(b""), sum(map(len, new)))
            accepted.append((stream, run))
        return accepted

    def credit(self, size: int, now_ms: int) -> sync_pb2.Frame:
        """Returns a frame that returns credit, and says what the child must keep."""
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
        """Returns a frame if the child must keep something else than it was last told."""
        if self._budget is None:
            return []
        waiting = {wait.data for wait in self._budget.waits(now_ms)}
        return [self.credit(0, now_ms)] if waiting != self._announced else []


def waits_in(credit: sync_pb2.Credit, now_ms: int) -> tuple[Wait, ...]:
    """Returns what a parent tells its child to keep. Leaves out data that this version does not know."""
    return tuple(
        Wait(Limited(each.data), now_ms + each.remaining_ms, each.reason)
        for each in credit.waits
        if each.data in _KNOWN
    )


def lanes_of(waits: Iterable[Wait]) -> frozenset[Lane]:
    """Returns the lanes of which nothing is sent."""
    return frozenset(lane for wait in waits for lane in LANES[wait.data])
