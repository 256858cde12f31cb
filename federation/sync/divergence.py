"""Tracks where the peer's log diverges from this one: positions that differ, and events that cannot be checked yet."""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.identifiers import Lane, StreamId
from federation.rules.bounds import StreamLimit
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.names import is_declined
from federation.sync.fork_search import (
    PeerPosition,
    deciding_revocation,
    is_compared,
    peer_position,
)
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2


class Divergence:
    """Collects the open differences of one session, and tells when a new session could resolve them."""

    def __init__(self, scope: LinkScope) -> None:
        #: Positions that differ at the peer, of streams whose valid version this controller decides.
        self.differing: list[PeerPosition] = []
        #: The other positions that differ, each with the revocation that was known when it arrived.
        self._others: dict[StreamId, tuple[PeerPosition, StreamLimit | None]] = {}
        #: Keys of this controller that are not known yet, but signed events that the peer returned.
        self.awaited_keys: set[str] = set()
        #: Streams that a child holds further than this log, by writers unknown here. A writer may be above or below the
        #: child.
        self._unknown_writers: set[StreamId] = set()
        #: Positions that a child holds beyond this log, by upstream writer, and how many of its keys were known then.
        #: The comparison ignores a position whose key is unknown.
        self._ahead: dict[str, list[PeerPosition]] = {}
        self._key_counts: dict[str, int] = {}
        #: True if runs were declined while this controller could not record the clash.
        self._has_unrecorded_clash = False
        self._scope = scope
        self._state = scope.state

    def note_position(self, stream: StreamId, position: sync_pb2.StreamPosition) -> None:
        """Compares a position of the peer with the one held here."""
        state = self._state
        here = state.received(stream), state.chain_hash(stream)
        with_parent = self._scope.peer_role is PeerRole.PARENT
        is_known = bool(state.keys.domains_of(stream.origin.controller))
        if not with_parent and position.sequence > state.received(stream) and not is_known:
            self._unknown_writers.add(stream)
        if (position.sequence, position.chain_hash) == here:
            return
        if is_compared(state, stream, self._scope.peer, with_parent=with_parent):
            self.differing.append(peer_position(stream, position))
            writer = stream.origin.controller
            if not with_parent and writer != state.controller and position.sequence > here[0]:
                self._ahead.setdefault(writer, []).append(self.differing[-1])
                if writer not in self._key_counts:
                    self._key_counts[writer] = state.keys.key_count(writer)
        elif state.received(stream) and not self._is_kept_below(stream):
            self._others[stream] = peer_position(stream, position), self._revocation(stream)

    @property
    def to_compare(self) -> list[PeerPosition]:
        """The differing positions on which this controller or a revocation decides."""
        return [*self.differing, *(position for position, end in self._others.values() if end)]

    def note_ingested(self, streams: Iterable[StreamId]) -> None:
        """Looks at the streams of runs that the log has dealt with."""
        scope = self._scope
        self._has_unrecorded_clash |= any(
            scope.is_foreign(stream.domain)
            and not is_declined(self._state, scope.link, stream.domain)
            for stream in streams
        )

    @property
    def is_given_back(self) -> bool:
        """Tells whether the log has reached all differing positions, except those of domains that are declined."""
        return all(
            self._state.received(stream) >= sequence or not self._scope.may_hold(stream.domain)
            for stream, sequence, *_ in self.differing
        )

    def can_be_settled(self, *, tree_changed: bool) -> bool:
        """Tells whether the log has got what was missing, so that the positions must be compared again."""
        keys, me = self._state.keys, self._state.controller
        return (
            self._is_due_from_child()
            or self._has_new_upstream_key()
            or any(keys.knows(me, each) for each in self.awaited_keys)
            or (tree_changed and self._has_unrecorded_clash)
            or (tree_changed and self._has_new_revocation())
        )

    def _has_new_revocation(self) -> bool:
        """Returns whether a new revocation names a version that this log lacks and the peer may have withheld."""
        state = self._state
        return any(
            state.received(stream) < end.last or stream in state.validity.discovered.contradicted
            for stream, (position, known) in self._others.items()
            if (end := self._revocation(stream)) and end != known and end.last <= position.sequence
        )

    def _revocation(self, stream: StreamId) -> StreamLimit | None:
        return deciding_revocation(self._state, stream, self._scope.peer)

    def _is_kept_below(self, stream: StreamId) -> bool:
        return stream.lane is Lane.TELEMETRY and bool(
            restricting_domain(self._state, OBSERVATIONS, stream.domain, self._scope.own_domain)
        )

    def _has_new_upstream_key(self) -> bool:
        """Returns whether a key has become known that may prove events which only the child still holds."""
        state = self._state
        self._ahead = {
            writer: positions
            for writer, positions in self._ahead.items()
            if any(each.sequence > state.received(each.stream) for each in positions)
        }
        return any(state.keys.key_count(each) > self._key_counts[each] for each in self._ahead)

    def _is_due_from_child(self) -> bool:
        """Tells whether a writer that was unknown is known now and is not below the child.

        Then only the child's log may hold what that writer wrote.
        """
        state, unknown_writers = self._state, self._unknown_writers
        known = {s for s in unknown_writers if state.keys.domains_of(s.origin.controller)}
        unknown_writers -= known
        return any(
            self._scope.may_hold(stream.domain)
            and is_compared(state, stream, self._scope.peer, with_parent=False)
            for stream in known
        )
