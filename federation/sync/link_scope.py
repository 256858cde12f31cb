"""Decides which streams are sent on the link between a parent and a child, and in which direction.

The child sends everything of its subtree. The parent sends the domains on the child's path, the child's own domain
and its subtree, never a sibling's. The parent sends audit streams only if they were written in the subtree. A
controller's own events are also sent back to it and to those above it, because they may have lost them.

A domain can keep its observations (`federation.state.data_policy`). Then its telemetry streams are not sent up at all:
a stream without some of its events would have no valid chain.

The streams of a domain that is declined on the link (`federation.state.names`) are sent in neither direction.

Nothing is exchanged with a child whose domain is retired, not even that fact (`federation.state.retirement`).
"""

from __future__ import annotations

from dataclasses import dataclass

from federation.events.identifiers import Lane, StreamId
from federation.rules.authority import AuthorityTable
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.names import is_declined, is_stranded
from federation.state.state import FederationState
from federation.sync.settings import PeerRole


@dataclass(slots=True)
class LinkScope:
    """The rules as one side applies them.

    `peer` and `peer_domain` are complete after the peer's hello.
    """

    state: FederationState
    own_domain: str
    own_controller: str
    peer_role: PeerRole
    peer: str = ""
    peer_domain: str = ""

    @property
    def table(self) -> AuthorityTable:
        """The domain tree."""
        return self.state.authority

    @property
    def link(self) -> str:
        """The domain of the link's child."""
        return self.own_domain if self.peer_role is PeerRole.PARENT else self.peer_domain

    @property
    def above(self) -> tuple[str, ...]:
        """The domains above the child, as far as known. A log that was set back may not know the child's domain."""
        path = self.table.path_of(self.link)
        return path[:-1] if path else self.table.path_of(self.own_domain) or ()

    @property
    def is_retired(self) -> bool:
        """Whether the child's domain is retired."""
        return self.link in self.table.retired

    def is_shared(self, domain: str) -> bool:
        """Tells whether a domain's events are sent on this link, in either direction."""
        return self._is_in_line(domain) and not is_declined(self.state, self.link, domain)

    def _is_in_line(self, domain: str) -> bool:
        """Tells whether a domain is the child's, above it or below it."""
        child = self.link
        return domain in (self.table.path_of(child) or ()) or self.table.is_within(domain, child)

    def is_foreign(self, domain: str) -> bool:
        """Tells whether the peer is a child, and a domain with this id is in another subtree."""
        return (
            self.peer_role is PeerRole.CHILD
            and not self._is_in_line(domain)
            and domain not in self.above
            and self.table.path_of(domain) is not None
        )

    def may_hold(self, domain: str) -> bool:
        """Tells whether the peer can mean the same domain by this id as this controller does."""
        return not (self.is_foreign(domain) or is_declined(self.state, self.link, domain))

    def is_sent(self, stream: StreamId) -> bool:
        """Tells whether a stream is sent to the peer."""
        if self.is_retired or is_stranded(self.state, stream):
            return False
        if is_declined(self.state, self.link, stream.domain):
            return False
        if stream.origin.controller == self.peer:
            return self.is_shared(stream.domain)
        if self.peer_role is PeerRole.PARENT:
            return self.table.is_within(stream.domain, self.own_domain) and not (
                stream.lane is Lane.TELEMETRY
                and restricting_domain(self.state, OBSERVATIONS, stream.domain, self.peer_domain)
            )
        return self.is_shared(stream.domain) and (
            stream.lane is not Lane.AUDIT or self._wrote_below(stream.origin.controller)
        )

    def is_from_below(self, stream: StreamId) -> bool:
        """Tells whether the child or a controller below it wrote a stream, as far as known."""
        domain = self.table.domain_served_by(stream.origin.controller)
        return domain is None or self.table.is_within(domain, self.peer_domain)

    def _wrote_below(self, controller: str) -> bool:
        """Tells whether a controller is the child or below it."""
        domain = self.table.domain_served_by(controller)
        return domain is not None and self.table.is_within(domain, self.peer_domain)

    def may_bring(self, stream: StreamId) -> bool:
        """Tells whether a stream is taken from the peer: from a child only its subtree. `federation.rules.acceptance`
        checks streams from a parent, and of domains that are unknown yet.
        """
        return self.may_hold(stream.domain) and not (self.is_forbidden(stream) or self.is_retired)

    def is_forbidden(self, stream: StreamId) -> bool:
        """Tells whether a peer that sends a stream violates the protocol, whatever its log holds.

        A child knows the domains above it. Of their streams, it only gives back what this controller wrote.
        """
        return (
            self.peer_role is PeerRole.CHILD
            and stream.origin.controller != self.own_controller
            and stream.domain in self.above
        )
