"""Decides which streams are replicated between a parent and a child, and in which direction.

- The child sends all streams in its subtree.
- The parent sends the streams of the child's ancestors and subtree, but never those of a sibling. It sends audit
  streams only if they were written in the child's subtree.
- A controller's events are also sent back towards that controller, in case a restore has lost them. A child therefore
  returns the events of any ancestor that its parent lacks.

There are four exceptions:

- The local lane is never sent, announced or accepted.
- If a domain restricts its observations (`federation.state.data_policy`), its telemetry streams are not sent upstream.
  They cannot be filtered without breaking the hash chain.
- The streams of a domain that is declined on the link (`federation.state.name_collisions`) are not sent in either
  direction.
- Nothing is exchanged with a retired child, not even its retirement record (`federation.state.retirement`).
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from federation.events.identifiers import Lane, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.streams import StreamState
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.name_collisions import is_blocked_by_collision, is_declined
from federation.state.state import FederationState
from federation.sync.settings import PeerRole
from federation.writes.receive import is_above_writer


@dataclass(slots=True)
class LinkScope:
    """The replication rules for one side of a link. `peer` and `peer_domain` are set by the peer's hello."""

    state: FederationState
    own_domain: str
    own_controller: str
    peer_role: PeerRole
    peer: str = ""
    peer_domain: str = ""
    #: The domains whose batches this session or import has declined because of a collision record. They stay declined
    #: if the record expires, because the peer must first send their declarations again.
    declined_domains: set[str] = field(default_factory=set)
    #: The streams that this session or import declines, because their collapsed batches must wait for a recovery.
    postponed_streams: set[StreamId] = field(default_factory=set)

    @property
    def table(self) -> AuthorityTable:
        """The domain tree."""
        return self.state.authority

    @property
    def child_domain(self) -> str:
        """The domain at the child end of the link."""
        return self.own_domain if self.peer_role is PeerRole.PARENT else self.peer_domain

    @property
    def ancestors(self) -> tuple[str, ...]:
        """The child's ancestors. If a rollback made the child unknown, this controller's own path is used instead."""
        path = self.table.get_path(self.child_domain)
        return path[:-1] if path else self.table.get_path(self.own_domain) or ()

    @property
    def is_retired(self) -> bool:
        """Whether the peer is a child whose domain is retired.

        Only the parent enforces this. A child that lacks its join can have applied a thief's retirement of its own
        domain, and must still receive the revocation that voids it.
        """
        return self.peer_role is PeerRole.CHILD and self.child_domain in self.table.retired

    def get_upstream_writers(self) -> set[str]:
        """Returns this controller and its known ancestors, whose batches can have to wait for their signing keys."""
        writers = {self.own_controller, *self.table.controllers_on_path(self.own_domain)}
        return writers | {self.peer} if self.peer_role is PeerRole.PARENT else writers

    def get_branch(self) -> Collection[str]:
        """Returns the child's domain with its ancestors and descendants. No other domain is replicated on this link."""
        branch = self.table.get_branch(self.child_domain)
        stuck = self.state.blocked & self.state.quarantined
        undeclared = {stream.domain for stream in stuck if self._is_missed_declaration(stream)}
        return (*branch, *sorted(undeclared)) if undeclared else branch

    def _is_missed_declaration(self, stream: StreamId) -> bool:
        """Returns whether a stream's domain is not in the tree because a downstream key retirement has missed it.

        The stream must return to its restored writer, which then raises the key's final positions.
        """
        return (
            stream in self.state.quarantined
            and self.peer_role is PeerRole.CHILD
            and self.state.streams[stream].quarantine_reason == KEY_SUPERSEDED
            and self.table.get_path(stream.domain) is None
            and self.is_in_child_subtree(stream.origin.controller)
        )

    def get_shared_streams(self) -> dict[StreamId, StreamState]:
        """Returns the streams of the domains that are replicated on this link in either direction."""
        streams = self.state.stream_directory.list_in_log_order(filter(self.is_shared, self.get_branch()))
        return {stream: self.state.streams[stream] for stream in streams if stream.lane is not Lane.LOCAL}

    def is_shared(self, domain: str) -> bool:
        """Returns whether a domain's events are replicated on this link in either direction."""
        return self._is_on_branch(domain) and not is_declined(self.state, self.child_domain, domain)

    def _is_on_branch(self, domain: str) -> bool:
        """Returns whether `domain` is the child's domain, or an ancestor or descendant of it."""
        child = self.child_domain
        return domain in (self.table.get_path(child) or ()) or self.table.is_within(domain, child)

    def is_foreign(self, domain: str) -> bool:
        """Returns whether the peer is a child and the ID `domain` belongs to a different subtree."""
        return (
            self.peer_role is PeerRole.CHILD
            and not self._is_on_branch(domain)
            and domain not in self.ancestors
            and self.table.get_path(domain) is not None
        )

    def is_unambiguous(self, domain: str) -> bool:
        """Returns whether the ID `domain` is free of known ID collisions on this link."""
        return not (self.is_foreign(domain) or is_declined(self.state, self.child_domain, domain))

    def is_sent(self, stream: StreamId) -> bool:
        """Returns whether the stream is sent to the peer."""
        if self.is_retired or is_blocked_by_collision(self.state, stream):
            return False
        if stream.lane is Lane.LOCAL or is_declined(self.state, self.child_domain, stream.domain):
            return False
        if self._is_missed_declaration(stream):
            return True
        if stream.origin.controller == self.peer:
            return self.is_shared(stream.domain) and not is_above_writer(self.state, stream)
        if self.peer_role is PeerRole.PARENT:
            if not self.table.is_within(stream.domain, self.own_domain):
                return stream.domain in self.ancestors and self._is_writer_on_path(stream)
            return not (
                stream.lane is Lane.TELEMETRY
                and restricting_domain(self.state, OBSERVATIONS, stream.domain, self.peer_domain)
            )
        return self.is_shared(stream.domain) and (
            stream.lane is not Lane.AUDIT or self.is_in_child_subtree(stream.origin.controller)
        )

    def is_replayed(self, stream: StreamId) -> bool:
        """Returns whether the parent can expect every event that the child has in the stream."""
        if self.state.limit(stream) is not None:
            return False
        if self.peer_role is PeerRole.PARENT:
            return self.is_sent(stream)
        return self.is_accepted(stream) and not (
            stream.lane is Lane.TELEMETRY
            and restricting_domain(self.state, OBSERVATIONS, stream.domain, self.own_domain)
        )

    def needs_arrival_times(self, stream: StreamId) -> bool:
        """Returns whether the peer is a child that could revoke the stream's writer (`federation.sync.arrivals`)."""
        return self.peer_role is PeerRole.CHILD and self.peer in self.table.list_upstream_controllers(
            stream.origin.controller
        )

    def is_from_downstream(self, stream: StreamId) -> bool:
        """Returns whether the stream's writer is in the child's subtree. Returns True for an unknown writer."""
        domain = self.table.find_domain_served_by(stream.origin.controller)
        return domain is None or self.table.is_within(domain, self.peer_domain)

    def is_in_child_subtree(self, controller: str) -> bool:
        """Returns whether `controller` is known to be in the child's subtree."""
        domain = self.table.find_domain_served_by(controller)
        return domain is not None and self.table.is_within(domain, self.peer_domain)

    def is_accepted(self, stream: StreamId) -> bool:
        """Returns whether the peer may supply this stream. A child is normally limited to its own subtree.

        Streams from a parent, and streams of unknown domains, are checked later by `federation.rules.acceptance`.
        """
        return self.is_unambiguous(stream.domain) and not (self.is_forbidden(stream) or self.is_retired)

    def is_forbidden(self, stream: StreamId) -> bool:
        """Returns whether sending this stream is a protocol violation by the peer.

        A child must not send streams of its ancestor domains, except to return events that an ancestor wrote. No peer
        may send the local lane.
        """
        return stream.lane is Lane.LOCAL or (
            self.peer_role is PeerRole.CHILD
            and stream.origin.controller != self.own_controller
            and stream.domain in self.ancestors
            and not self._is_writer_on_path(stream)
        )

    def _is_writer_on_path(self, stream: StreamId) -> bool:
        """Returns whether the stream's writer serves the stream's domain or one of its ancestors."""
        return stream.origin.controller in self.table.controllers_on_path(stream.domain)
