"""Revokes the streams of a controller below, and grants it a new key to continue.

A revocation (`StreamSealed`) names the last valid event of each stream. Everywhere, later events of the controller are
invalid, and so is everything that depends on them. The controller continues with its next block of incarnations, and
a key granted for that block.
"""

from __future__ import annotations

from collections.abc import Mapping

from federation.errors import DomainOutOfScope, InvalidWrite, NotFound, WrongState
from federation.events.chain import compute_key_id
from federation.events.identifiers import StreamId
from federation.rules.bounds import INCARNATIONS_PER_BLOCK, incarnation_block
from federation.rules.streams import StreamState
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2

#: The last valid event of a stream, and the chain hash after it.
Position = tuple[int, bytes]

#: The highest incarnation that the wire format can represent.
_MAX_INCARNATION = 2**32 - 1


def domain_below(state: FederationState, own_domain: str, controller: str) -> str:
    """Returns the domain that a controller below serves. Raises `NotFound`, `DomainOutOfScope` and `WrongState`."""
    domain = state.authority.domain_served_by(controller) or state.keys.domain_of(controller)
    if domain is None:
        raise NotFound(
            f"controller {controller!r} is not known here: no domain names it, and no key was granted to it",
            field="controller",
        )
    if domain == own_domain:
        raise WrongState(
            f"{controller} serves {domain} itself; its streams are sealed by a controller above it",
            field="controller",
        )
    if not state.authority.is_within(domain, own_domain):
        raise DomainOutOfScope(
            f"{controller} serves {domain}, which is not below {own_domain}; ask the controller of a domain above it",
            field="controller",
        )
    return domain


def last_incarnation(state: FederationState, controller: str) -> int:
    """Returns the last incarnation of the highest block in which a controller is known to write or to have a key."""
    granted = (
        grant.first_incarnation for grant in state.keys.grants() if grant.controller == controller
    )
    wrote = (s.origin.incarnation for s in state.streams if s.origin.controller == controller)
    known = max(1, *granted, *wrote, state.validity.bounds.sealed_incarnation(controller))
    return min(incarnation_block(known) * INCARNATIONS_PER_BLOCK, _MAX_INCARNATION)


def streams_below(state: FederationState, controller: str, domain: str) -> list[StreamId]:
    """Returns the streams of a controller in a domain and below it, in order."""
    return sorted(
        stream
        for stream in state.streams
        if stream.origin.controller == controller
        and state.authority.is_within(stream.domain, domain)
    )


def position_now(stream_state: StreamState) -> Position:
    """Returns how far a stream is valid here: up to its end, its first waiting run, or an earlier revocation.

    In the last case the chain hash is empty, and `seal_of` copies it from that revocation.
    """
    if stream_state.waiting:
        first = stream_state.waiting[0]
        return first.first_sequence - 1, first.follows
    if stream_state.applied < stream_state.received:
        return stream_state.applied, b""
    return stream_state.received, stream_state.chain_hash


def seal_of(
    state: FederationState,
    controller: str,
    domain: str,
    positions: Mapping[StreamId, Position],
    reason: str,
) -> facts_pb2.StreamSealed:
    """Returns the revocation of all streams of a controller in a domain and below it.

    A stream without a position is invalid as a whole. Raises `InvalidWrite`.
    """
    if not reason:
        raise InvalidWrite("reason is required: it is what the audit log will say", field="reason")
    sealed = facts_pb2.StreamSealed(
        controller=controller,
        domain=domain,
        incarnation=last_incarnation(state, controller),
        reason=reason,
    )
    for stream, (last, chain_hash) in sorted(positions.items()):
        if last > 0:
            limit = state.limit(stream)
            earlier_hash = limit.chain_hash if limit and limit.last == last else b""
            sealed.streams.add(
                domain=stream.domain,
                incarnation=stream.origin.incarnation,
                lane=int(stream.lane),
                last_sequence=last,
                chain_hash=chain_hash or earlier_hash,
            )
    return sealed


def new_key(
    state: FederationState,
    controller: str,
    domain: str,
    public_key: bytes,
    first_incarnation: int | None = None,
) -> facts_pb2.KeyGrant:
    """Returns a key's grant, after a revocation for the next incarnation. Raises `WrongState`."""
    sealed = state.validity.bounds.sealed_incarnation(controller)
    first = first_incarnation or (sealed + 1 if sealed else 0)
    key_id = compute_key_id(public_key)
    for entitlement in state.keys.entitlements(controller, key_id):
        if entitlement.domain == domain and entitlement.first_incarnation <= first and not sealed:
            raise WrongState(
                f"key {key_id} was granted to {controller} already", field="public_key"
            )
    return facts_pb2.KeyGrant(
        controller=controller,
        domain=domain,
        key_id=key_id,
        public_key=public_key,
        first_incarnation=first,
    )
