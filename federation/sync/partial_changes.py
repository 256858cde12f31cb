"""Tells a child that it has received only a part of a backlog or bundle, so that it does not act on that part yet.

For example, an operator issues a command and cancels it while a zone is disconnected. If the backlog needs two frames,
the first has `is_partial` set, and the zone sends the command to no node before it has committed the second.

Events that are written during a session do not extend its backlog, because a busy link would then never catch up.
"""

from __future__ import annotations

from collections.abc import Callable

from federation.events.identifiers import Lane
from federation.state.state import FederationState
from federation.sync.outbox import Outbox
from souverix.internal.v1 import sync_pb2


def has_control_events(batches: sync_pb2.EventBatches) -> bool:
    """Returns whether a frame has control events. Only such frames keep their order, and so carry `is_partial`."""
    return any(batch.stream.lane == int(Lane.CONTROL) for batch in batches.batches)


class PartialChangeMarker:
    """Marks a parent's frames. `is_receiving` returns whether the parent is itself waiting for more changes."""

    def __init__(self, state: FederationState, outbox: Outbox, is_receiving: Callable[[], bool]) -> None:
        self._state, self._outbox, self._is_receiving = state, outbox, is_receiving
        #: The end of the commits that belong together, or 0 once their control events have been sent.
        self._end_offset = 0
        self._is_child_waiting = False

    def extend(self) -> None:
        """Adds all commits so far to the backlog."""
        self._end_offset = self._state.next_offset

    def is_awaited(self, offset: int) -> bool:
        """Returns whether the child is waiting for a commit, which must then not be delayed for batching."""
        return self._is_child_waiting and offset < self._end_offset

    def mark(self, batches: sync_pb2.EventBatches) -> None:
        """Sets `is_partial` in a frame that has just left the outbox."""
        if self._end_offset and has_control_events(batches):
            is_partial = self._is_receiving() or self._outbox.has_control_events_before(self._end_offset)
            batches.is_partial = self._is_child_waiting = is_partial
            if not is_partial:
                self._end_offset = 0
