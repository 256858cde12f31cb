"""Resolves a node ID to a node and its current domain.

Moving a node writes a placement record to both the old and the new domain. A node's placements therefore link domains
into a *chain*, in which the highest epoch is current. Two unconnected chains with the same ID are different nodes, and
their epochs cannot be compared. Once an ancestor has moved a node out of a controller's subtree, that controller's
placements no longer count, whatever their epoch.

A stolen controller can skip to the last epoch. The epoch then stays there, and time orders the node's further moves.

The nearest common ancestor awards the ID to the node that it saw first, and writes a collision record for the other
(`federation.state.name_collisions`). From that ancestor upwards, the ID refers to the winner. The losing node keeps
working within its own subtree.
"""

import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, StreamId, as_key
from federation.state.name_collisions import (
    collision_key,
    find_domains_with_collision,
    has_domain_in_scope,
    refers_to_other_domain,
)
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, records_pb2

#: Number of decoded placements to cache, matching the number of nodes that the store keeps in memory. Every node
#: request needs a placement. The cache key is the event's bytes, which are immutable.
PLACEMENT_CACHE_SIZE = 20_000

#: The highest epoch that a placement can encode.
LAST_EPOCH = 2**64 - 1


class ValueReader(Protocol):
    """A source of current values: the state, a proposal or a point-in-time view."""

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, or None if the key was never written."""


class PlacementChain(NamedTuple):
    """One node's current and former domains."""

    #: The node's current domain, or None if it moved to a domain that this controller has declined.
    home_domain: str | None
    epoch: int
    #: The domains that have a placement record for the node.
    domains: tuple[str, ...]
    #: The number of those domains that claim to be the node's current domain. It exceeds 1 after concurrent moves or a
    #: partially replicated move, and is 0 if the node has left all known domains.
    claims: int


class _PlacementFields(NamedTuple):
    """The fields of a placement record that are needed to resolve chains."""

    epoch: int
    domain: str
    moved_from: str
    chain_id: str


def get_next_epoch(*epochs: int) -> int:
    """Returns the epoch for a placement that replaces placements with the given epochs."""
    return min(max(epochs) + 1, LAST_EPOCH)


def find_placement_chains(
    state: FederationState, reader: ValueReader, subject: str, domains: Sequence[str], within_domain: str = ""
) -> list[PlacementChain]:
    """Returns the placement history of each distinct node named `subject` in `domains`.

    There are several results only if node IDs collide. The first result is the node that owns the ID on this
    controller, or in the subtree of `within_domain` if given.
    """
    placements = {
        domain: write
        for domain in domains
        if (write := reader.winner(as_key((domain, subject, PLACEMENT)))) is not None
    }
    if len(placements) == 1:
        [(domain, write)] = placements.items()
        if (placement := _decode_placement(write.raw)).domain == domain:
            return [PlacementChain(domain, placement.epoch, (domain,), 1)]
    chains = [_build_chain(state, placements, group) for group in _group_connected_domains(state, placements)]
    if len(chains) > 1:
        chains.sort(key=functools.partial(_ownership_sort_key, state, subject, within_domain))
    return chains


@functools.lru_cache(maxsize=PLACEMENT_CACHE_SIZE)
def _decode_placement(encoded_event: bytes) -> _PlacementFields:
    body = event_pb2.Event.FromString(encoded_event).placement
    return _PlacementFields(body.epoch, body.domain, body.moved_from_domain, body.chain_id)


def _is_valid_reference(state: FederationState, write: Write, domain: str) -> bool:
    """Returns whether a placement record's reference to `domain` can be trusted.

    Only a controller with both domains in its subtree can move a node. A reference written by any other controller is
    either forged or refers to a different domain with the same ID.
    """
    writer = write.origin.controller
    if writer == state.controller:
        return True
    if refers_to_other_domain(state, writer, domain):
        return False
    if state.authority.get_record(domain) is not None:
        return has_domain_in_scope(state, writer, domain)
    return any(
        has_domain_in_scope(state, writer, own_domain)
        for own_domain in state.keys.list_granted_domains(state.controller)
    )


def _group_connected_domains(state: FederationState, placements: dict[str, Write]) -> Iterator[tuple[str, ...]]:
    """Yields the groups of domains that are connected by moves of the node."""
    groups: list[set[str]] = []
    for domain, write in placements.items():
        placement = _decode_placement(write.raw)
        referenced_domains = {placement.domain, placement.moved_from} - {domain, ""}
        group = {
            domain,
            *(candidate for candidate in referenced_domains if _is_valid_reference(state, write, candidate)),
        }
        overlapping_groups = [other for other in groups if other & group]
        groups = [other for other in groups if not other & group] + [group.union(*overlapping_groups)]
    if len(groups) > 1:
        groups = _merge_copied_nodes(state, placements, groups)
    for group in groups:
        yield tuple(domain for domain in placements if domain in group)


def _merge_copied_nodes(state: FederationState, placements: dict[str, Write], groups: list[set[str]]) -> list[set[str]]:
    """Merges the groups that each claim the node, although one got it from the other.

    A former controller can overwrite the placement that links its domain to the next one. It would then appear to have
    an older node with the same ID.
    """
    claims = {domain for domain, write in placements.items() if _decode_placement(write.raw).domain == domain}
    for domain, placement in placements.items():
        for source, copy in _iter_existence_copies(state, domain, placement.subject):
            linked = [group for group in groups if group & claims and group & {domain, source}]
            if len(linked) > 1 and source in placements and _is_valid_reference(state, copy, source):
                groups = [group for group in groups if group not in linked] + [linked[0] | linked[1]]
    return groups


def _iter_existence_copies(state: FederationState, domain: str, subject: str) -> Iterator[tuple[str, Write]]:
    """Yields the existence records that moves brought to `domain`, each after its source. They outlast placements."""
    for write in state.siblings(Key(domain, subject, EXISTENCE)):
        if source := write.event().moved_from.domain:
            yield source, write


def _has_left_subtree(state: FederationState, placements: dict[str, Write], writer: str) -> bool:
    """Returns whether an ancestor's latest move took a chain's node from `writer`, or from one of its ancestors."""
    targets = {domain: _decode_placement(write.raw).domain for domain, write in placements.items()}
    chain_ends = {target for target in targets.values() if targets.get(target, target) == target}
    list_upstream = state.authority.list_upstream_controllers
    for controller in (writer, *list_upstream(writer)):
        # The subtree of an upstream controller is only partly known here.
        if controller in list_upstream(state.controller) or all(
            has_domain_in_scope(state, controller, domain) for domain in chain_ends
        ):
            break
        arrivals = list(_iter_arrivals(state, placements, list_upstream(controller)))
        if arrivals and not has_domain_in_scope(state, controller, max(arrivals)[1]):
            return True
    return False


def _iter_arrivals(
    state: FederationState, placements: dict[str, Write], movers: Sequence[str]
) -> Iterator[tuple[int, str]]:
    """Yields the HLC timestamp and destination of each move by one of `movers` that has left a record."""
    for domain, placement in placements.items():
        if placement.origin.controller in movers:
            yield placement.hlc, _decode_placement(placement.raw).domain
            continue
        for _, copy in _iter_existence_copies(state, domain, placement.subject):
            if copy.origin.controller in movers:
                # A copy keeps its original's timestamp, but its batch also contains the move's placement.
                index = state.streams[StreamId(domain, copy.origin, Lane.CONTROL)].index
                yield index.batch_timestamp(index.find_batch(copy.sequence)), domain


def _build_chain(state: FederationState, placements: dict[str, Write], domains: tuple[str, ...]) -> PlacementChain:
    """Determines a node's current domain from its placements. The highest epoch wins, then the older placement."""
    claim_count, candidates = 0, []
    chain = {domain: placements[domain] for domain in domains}
    writers = {write.origin.controller for write in chain.values()}
    former_writers = {writer for writer in writers if _has_left_subtree(state, chain, writer)}
    for domain, write in chain.items():
        epoch, target, *_ = _decode_placement(write.raw)
        claim_count += target == domain
        tie_break = (False, -write.hlc)
        if epoch == LAST_EPOCH:
            # A mover rewrites a former domain's placement after late writes, even if the node has moved on.
            is_chain_end = _decode_placement(chain.get(target, write).raw).domain == target
            key = Key(domain, write.subject, PLACEMENT)
            tie_break = (is_chain_end, state.effective_hlc(key, write))
        candidates.append(
            (
                write.origin.controller not in former_writers,
                epoch,
                tie_break,
                target,
                target == domain or _is_valid_reference(state, write, target),
            )
        )
    _, epoch, _, home_domain, is_valid = max(candidates)
    return PlacementChain(home_domain if is_valid else None, epoch, domains, claim_count)


def _ownership_sort_key(
    state: FederationState, subject: str, within_domain: str, chain: PlacementChain
) -> tuple[object, ...]:
    """Returns a sort key that puts the node that owns the ID first.

    A node that this controller serves directly sorts before downstream nodes, because no other controller can serve it.
    """
    controller, home_domain = state.controller, chain.home_domain or ""
    return (
        bool(within_domain) and not state.authority.is_within(home_domain, within_domain),
        has_lost_collision(state, subject, chain),
        not (chain.claims and has_domain_in_scope(state, controller, home_domain)),
        home_domain not in state.authority.find_domains_represented_by(controller),
        min(_get_first_seen_offset(state, domain, subject) for domain in chain.domains),
        home_domain,
    )


def _get_first_seen_offset(state: FederationState, domain: str, subject: str) -> int:
    """Returns the log offset at which a node first appeared in a domain.

    The existence record is included because moves overwrite the placement record.
    """
    offsets = (
        state.streams[StreamId(domain, write.origin, Lane.CONTROL)].index.find_offset(write.sequence)
        for aspect in (EXISTENCE, PLACEMENT)
        for write in state.siblings(Key(domain, subject, aspect))
    )
    return min((offset for offset in offsets if offset is not None), default=state.next_offset)


def has_lost_collision(state: FederationState, subject: str, chain: PlacementChain) -> bool:
    """Returns whether this or a downstream controller has recorded that the node lost an ID collision."""
    return any(
        has_domain_in_scope(state, writer, chain.home_domain or "")
        and all(
            has_domain_in_scope(state, state.controller, writer_domain)
            for writer_domain in state.keys.list_granted_domains(writer)
        )
        for domain in find_domains_with_collision(state, subject)
        if domain in chain.domains
        for writer in (write.origin.controller for write in state.siblings(collision_key(domain, subject)))
    )


def find_pending_collisions(state: FederationState, subject: str) -> list[Key]:
    """Returns the keys of the node ID collisions that this controller must record as the nearest common ancestor."""
    controller, table = state.controller, state.authority
    domains = state.domains_of_subject.get(subject, ())
    claimants = [
        (chain.home_domain, chain)
        for chain in find_placement_chains(state, state, subject, domains)
        if chain.home_domain in chain.domains and has_domain_in_scope(state, controller, chain.home_domain)
    ]
    if len(claimants) < 2:
        return []
    (owner_domain, owner), *other_claimants = claimants
    if has_lost_collision(state, subject, owner):
        return []
    owner_controllers = table.controllers_on_path(owner_domain)
    return [
        collision_key(home_domain, subject)
        for home_domain, chain in other_claimants
        if next((ancestor for ancestor in table.controllers_on_path(home_domain) if ancestor in owner_controllers), "")
        == controller
        and not has_lost_collision(state, subject, chain)
        # Equal chain IDs mean the same node, with a move that has not replicated yet.
        and _chain_ids(state, subject, chain).isdisjoint(_chain_ids(state, subject, owner))
    ]


def _chain_ids(state: FederationState, subject: str, chain: PlacementChain) -> set[str]:
    writes = ((chain_domain, state.winner(Key(chain_domain, subject, PLACEMENT))) for chain_domain in chain.domains)
    return {placement_chain_id(domain, write) for domain, write in writes if write is not None}


def placement_chain_id(domain: str, placement: Write) -> str:
    """Returns the ID that identifies a node across all of its moves, given its placement in `domain`."""
    fields = _decode_placement(placement.raw)
    return fields.chain_id if fields.moved_from else f"{domain}/{placement.hlc}"


def record_collisions(proposal: Proposal, subject: str) -> None:
    """Writes a record for each of the node's `find_pending_collisions`."""
    collision = records_pb2.NameCollision()
    collision.time.FromMilliseconds(proposal.wall_ms)
    for key in find_pending_collisions(proposal.state, subject):
        proposal.write(*key, collision, principal=f"controller:{proposal.identity.controller}")
