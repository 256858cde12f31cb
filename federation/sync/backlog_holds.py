"""Tells a child which events to hold (`federation.state.backlog_holds`).

A parent announces two kinds of hold before it sends their events: the backlog of the session or bundle, and its own
holds, which thereby pass down the tree. Events that are written during a session do not extend its backlog, because a
busy link would then never catch up.

A hold normally ends when the child has all of its events. That may never happen: the parent can have lost the rest in a
restore, or the child can reject a stream. So the child also ends the holds of every link that is no longer announced.
A restored parent may have lost its own holds, so it announces every upstream link until it has caught up.
"""

from collections.abc import Callable, Mapping
from typing import Final

from federation.events.identifiers import Identity, Lane, StreamId
from federation.state.backlog_holds import BacklogHold, BacklogHolds, add_hold, holds_to_message
from federation.state.recovery import Action, RecoveryStatus
from federation.sync.link_scope import LinkScope
from souverix.internal.v1 import sync_pb2

#: The lanes with events that can change a node, or withdraw such a change.
_HELD_LANES: Final = (Lane.CONTROL, Lane.STATE)

_IsSent = Callable[[StreamId], bool]


def build_backlog_hold(scope: LinkScope, is_sent: _IsSent, child_positions: Mapping[StreamId, int]) -> BacklogHold:
    """Returns the hold for the upstream events that a child lacks. Its control streams come first."""
    state, spans = scope.state, {}
    for stream in sorted(scope.get_shared_streams(), key=lambda stream: stream.lane):
        limit, position = state.limit(stream), child_positions.get(stream, 0)
        last = state.received(stream) if limit is None else min(state.received(stream), limit.last)
        is_missing = stream.lane in _HELD_LANES and position < last and is_sent(stream)
        if is_missing and not scope.is_in_child_subtree(stream.origin.controller):
            spans[stream] = range(position + 1, last + 1)
    return BacklogHold(scope.child_domain, state.clock, spans)


def list_bundle_holds(scope: LinkScope, child_positions: Mapping[StreamId, int]) -> BacklogHolds:
    """Returns the holds for a bundle that is exported now: first that of its own backlog, even if that is empty."""
    inherited = (hold.restrict(scope.is_sent) for hold in scope.state.backlog_holds)
    return build_backlog_hold(scope, scope.is_sent, child_positions), *inherited, *_list_doubtful_links(scope)


def _list_doubtful_links(scope: LinkScope) -> BacklogHolds:
    """Returns an empty hold for each upstream link whose hold a restore may have lost, so that the child keeps it."""
    identity = Identity(scope.own_controller, scope.own_domain, scope.state.get_own_incarnation())
    if not RecoveryStatus(scope.state, identity).forbids(Action.END_INHERITED_HOLDS):
        return ()
    return tuple(BacklogHold(link, 0, {}) for link in (scope.table.get_path(scope.own_domain) or ())[1:])


class HoldAnnouncer:
    """Keeps the child of one session informed of its holds. `acked` is the session's live view of its positions."""

    def __init__(self, scope: LinkScope, is_sent: _IsSent, acked: Mapping[StreamId, int]) -> None:
        self._scope, self._is_sent, self._acked = scope, is_sent, acked
        self._holds = add_hold((), build_backlog_hold(scope, is_sent, acked))
        self._announced_holds: BacklogHolds | None = None
        self._own_holds: BacklogHolds = ()
        self._doubtful_links = _list_doubtful_links(scope)

    @property
    def is_child_waiting(self) -> bool:
        """Whether the child awaits events that this controller has, which must then not be delayed for batching."""
        return any(not self._is_held_here(hold) for hold in self._holds)

    def inherit_holds(self) -> None:
        """Adds this controller's own holds, for the streams that the child receives.

        Call it for every commit that changes the holds, because a hold can end before it is sent, and for every commit
        that changes the tree, because the backlog can declare a domain in the child's subtree.
        """
        self._own_holds = self._scope.state.backlog_holds
        for hold in self._own_holds:
            self._holds = add_hold(self._holds, hold.restrict(self._is_sent))

    def poll(self, is_at_rest: Callable[[], bool]) -> list[sync_pb2.Frame]:
        """Returns an announcement if the holds have changed. It must be sent before any further events.

        `is_at_rest` returns whether the child has stored or rejected every event that can be sent.
        """
        if self._own_holds is not self._scope.state.backlog_holds:
            self.inherit_holds()
        self._holds = tuple(hold for hold in self._holds if not self._has_ended(hold, is_at_rest))
        if self._doubtful_links:
            self._doubtful_links = _list_doubtful_links(self._scope)
        if (holds := self._holds + self._doubtful_links) == self._announced_holds:
            return []
        self._announced_holds = holds
        return [sync_pb2.Frame(backlog_holds=holds_to_message(holds))]

    def _has_ended(self, hold: BacklogHold, is_at_rest: Callable[[], bool]) -> bool:
        if hold.is_complete(lambda stream: self._acked.get(stream, 0)):
            return True
        return not self._is_held_here(hold) and is_at_rest()

    def _is_held_here(self, hold: BacklogHold) -> bool:
        return any(own_hold.link == hold.link for own_hold in self._own_holds)
