"""Decides which node an id means, and where that node lives.

Each move writes a placement into the old and the new domain. So the placements of one node form a *chain* of domains,
in which the highest epoch counts. Two chains under one id are two nodes. Their epochs say nothing about each other.

The nearest common ancestor gives the id to the node that it knew first, and records that the other one has lost it
(`federation.state.names`). From there upwards, the id means the owner. In its own subtree, the other node works on.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import B, Key, Lane, StreamId, as_key
from federation.state.names import (
    collision_key,
    domains_with_collision,
    has_domain_in_scope,
    refers_to_other_domain,
)
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, facts_pb2

#: Size of the cache of decoded placements. Every call about a node needs one. The key is the event's bytes, which never
#: change. There is room for as many nodes as the store keeps in memory.
PLACEMENT_CACHE_SIZE = 20_000


class Winners(Protocol):
    """Read access to the current values: of a state, of a proposal, or of a past time."""

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, or None if the key was never written."""


class Chain(NamedTuple):
    """One node: where it lives, and where it has lived."""

    #: None if it was moved to a domain that is declined here.
    home: str | None
    epoch: int
    #: The domains that hold a placement of it.
    domains: tuple[str, ...]
    #: The number of them that say that it lives there. More than one: it was moved twice at once, or a move has arrived
    #: only in part. None: it has left the domains that are known here.
    claims: int


class _Placed(NamedTuple):
    """The parts of a placement that decide."""

    epoch: int
    domain: str
    moved_from: str
    chain_id: str


def chains_of(
    state: FederationState, facts: Winners, subject: str, domains: Sequence[str], within: str = ""
) -> list[Chain]:
    """Returns the nodes with an id that have placements in some domains. The first is the one that the id means here,
    or in the subtree `within`.
    """
    placements = {
        domain: write
        for domain in domains
        if (write := facts.winner(as_key((domain, subject, PLACEMENT)))) is not None
    }
    if len(placements) == 1:
        [(domain, write)] = placements.items()
        if (placed := _placed(write.raw)).domain == domain:
            return [Chain(domain, placed.epoch, (domain,), 1)]
    chains = [_chain(state, placements, linked) for linked in _linked(state, placements)]
    if len(chains) > 1:
        chains.sort(key=functools.partial(_rank, state, subject, within))
    return chains


@functools.lru_cache(maxsize=PLACEMENT_CACHE_SIZE)
def _placed(raw: bytes) -> _Placed:
    body = event_pb2.Event.FromString(raw).placement
    return _Placed(body.epoch, body.domain, body.moved_from_domain, body.chain_id)


def _is_meant(state: FederationState, write: Write, domain: str) -> bool:
    """Tells whether the domain that a placement names is the one that has this id here.

    Only a controller above both domains moves a node. What another one names is a domain that has lost its id, or a
    lie.
    """
    writer = write.origin.controller
    if writer == state.controller:
        return True
    if refers_to_other_domain(state, writer, domain):
        return False
    if state.authority.record_of(domain) is not None:
        return has_domain_in_scope(state, writer, domain)
    return any(
        has_domain_in_scope(state, writer, own) for own in state.keys.domains_of(state.controller)
    )


def _linked(state: FederationState, placements: dict[str, Write]) -> Iterator[tuple[str, ...]]:
    """Yields the groups of domains that moves connect."""
    groups: list[set[str]] = []
    for domain, write in placements.items():
        placed = _placed(write.raw)
        mentioned = {placed.domain, placed.moved_from} - {domain, ""}
        group = {domain, *(each for each in mentioned if _is_meant(state, write, each))}
        touched = [other for other in groups if other & group]
        groups = [other for other in groups if not other & group] + [group.union(*touched)]
    for group in groups:
        yield tuple(domain for domain in placements if domain in group)


def _chain(state: FederationState, placements: dict[str, Write], domains: tuple[str, ...]) -> Chain:
    """Of equal epochs, the older placement counts. All controllers that know the same placements choose the same."""
    claims, best = 0, []
    for domain in domains:
        write = placements[domain]
        epoch, target, *_ = _placed(write.raw)
        claims += target == domain
        best.append(
            (epoch, -write.stamp, target, target == domain or _is_meant(state, write, target))
        )
    epoch, _, home, is_meant = max(best)
    return Chain(home if is_meant else None, epoch, domains, claims)


def _rank(state: FederationState, subject: str, within: str, chain: Chain) -> tuple[object, ...]:
    """Returns a sort key that puts the owner first.

    A node that this controller serves itself comes before those below it, because it has no other place to work in.
    """
    me, home = state.controller, chain.home or ""
    return (
        bool(within) and not state.authority.is_within(home, within),
        has_lost(state, subject, chain),
        not (chain.claims and has_domain_in_scope(state, me, home)),
        home not in state.authority.domains_represented_by(me),
        min(_arrival(state, domain, subject) for domain in chain.domains),
        home,
    )


def _arrival(state: FederationState, domain: str, subject: str) -> int:
    """Returns the offset in this log from which on a node is known in a domain. Its existence outlasts its moves."""
    offsets = (
        state.streams[StreamId(domain, write.origin, Lane.CONTROL)].index.offset_of(write.sequence)
        for aspect in (EXISTENCE, PLACEMENT)
        for write in state.siblings(Key(domain, subject, aspect))
    )
    return min((each for each in offsets if each is not None), default=state.next_offset)


def has_lost(state: FederationState, subject: str, chain: Chain) -> bool:
    """Tells whether this controller, or one below it, has recorded that a node has lost its id."""
    return any(
        has_domain_in_scope(state, writer, chain.home or "")
        and all(
            has_domain_in_scope(state, state.controller, each)
            for each in state.keys.domains_of(writer)
        )
        for domain in domains_with_collision(state, subject)
        if domain in chain.domains
        for writer in (w.origin.controller for w in state.siblings(collision_key(domain, subject)))
    )


def clashes_due(state: FederationState, subject: str) -> list[Key]:
    """Returns the facts that this controller must write, as the nearest common ancestor of two nodes with one id."""
    me, table = state.controller, state.authority
    domains = state.domains_of_subject.get(subject, ())
    claimants = [
        (chain.home, chain)
        for chain in chains_of(state, state, subject, domains)
        if chain.home in chain.domains and has_domain_in_scope(state, me, chain.home)
    ]
    if len(claimants) < 2:
        return []
    (owned_in, owner), *others = claimants
    if has_lost(state, subject, owner):
        return []
    above_owner = table.controllers_above(owned_in)
    return [
        collision_key(home, subject)
        for home, chain in others
        if next((c for c in table.controllers_above(home) if c in above_owner), "") == me
        and not has_lost(state, subject, chain)
        # A move between two parts of one chain may be on its way still.
        and _chain_ids(state, subject, chain).isdisjoint(_chain_ids(state, subject, owner))
    ]


def _chain_ids(state: FederationState, subject: str, chain: Chain) -> set[str]:
    writes = ((d, state.winner(Key(d, subject, PLACEMENT))) for d in chain.domains)
    return {chain_id_of(domain, write) for domain, write in writes if write is not None}


def chain_id_of(domain: str, placement: Write) -> str:
    """Returns the id of the chain of a placement in a domain."""
    placed = _placed(placement.raw)
    return placed.chain_id if placed.moved_from else f"{domain}/{placement.stamp}"


def record_clashes(proposal: Proposal, subject: str) -> None:
    """Drafts the facts of `clashes_due`."""
    clash = facts_pb2.NameCollision()
    clash.time.FromMilliseconds(proposal.wall_ms)
    for key in clashes_due(proposal.state, subject):
        proposal.write(*key, clash, principal=f"controller:{proposal.identity.controller}")
