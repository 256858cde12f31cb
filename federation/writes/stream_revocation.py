"""Revokes a downstream controller's event streams, and grants it a new signing key.

A revocation (`StreamRevocation`) specifies the last valid event of each stream. Every controller treats later events as
invalid, along with anything that depends on them. The revoked controller can continue in a new key generation, which is
granted with its next key.
"""

from collections.abc import Mapping

from federation.errors import DomainOutOfScope, InvalidWrite, NotFound, WrongState
from federation.events.chain import compute_key_id
from federation.events.identifiers import StreamId
from federation.events.incarnations import (
    FIRST_INCARNATION,
    choose_generation,
    get_generation,
    get_generation_end,
    get_restore_number,
)
from federation.rules.streams import StreamState
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2

#: The last valid event of a stream, and the chain hash after it.
Position = tuple[int, bytes]


def require_downstream_domain(state: FederationState, own_domain: str, controller: str) -> str:
    """Returns the domain that a downstream controller serves.

    Raises:
        NotFound: If the controller is unknown.
        WrongState: If the controller serves `own_domain`.
        DomainOutOfScope: If the controller is outside the subtree of `own_domain`.
    """
    domain = state.authority.find_domain_served_by(controller) or state.keys.find_domain(controller)
    if domain is None:
        raise NotFound(
            f"controller {controller!r} not found: it serves no known domain and has not been granted a key",
            field="controller",
        )
    if domain == own_domain:
        raise WrongState(
            f"{controller} cannot revoke its own streams or grant itself a key; send the request to a "
            f"controller upstream of {domain}",
            field="controller",
        )
    if not state.authority.is_within(domain, own_domain):
        raise DomainOutOfScope(
            f"{controller} serves domain {domain}, which is outside the subtree of {own_domain}; send "
            f"the request to a controller upstream of {domain}",
            field="controller",
        )
    return domain


def last_incarnation(state: FederationState, controller: str) -> str:
    """Returns the highest incarnation that a revocation of `controller` must cover.

    This is the end of a key generation, so it includes the controller's restores that are not known here. If the local
    controller was restored, it may also have forgotten generations. They are lower than its restore number, because
    both numbers start with the time.
    """
    highest = _get_known_generation(state, controller)
    restore_number = get_restore_number(state.get_own_incarnation())
    if restore_number > highest and state.keys.is_generation_plausible(controller, restore_number):
        highest = restore_number
    return get_generation_end(max(highest, state.keys.get_latest_generation(controller)))


def _get_known_generation(state: FederationState, controller: str) -> str:
    """Returns the highest key generation that `controller` is known to have had."""
    used_incarnations = (
        stream.origin.incarnation
        for stream in state.stream_directory.list_written_by(controller)
        if state.keys.is_generation_plausible(controller, stream.origin.incarnation)
    )
    revoked = state.validity.restrictions.list_targeted_generations(controller)
    granted = state.keys.list_generations(controller)
    return get_generation(max((FIRST_INCARNATION, *granted, *revoked, *used_incarnations)))


def streams_in_subtree(state: FederationState, controller: str, domain: str) -> list[StreamId]:
    """Returns the sorted streams that `controller` wrote in the subtree of `domain`."""
    return sorted(
        stream
        for stream in state.streams
        if stream.origin.controller == controller and state.authority.is_within(stream.domain, domain)
    )


def last_valid_position(stream_state: StreamState) -> Position:
    """Returns the sequence number and chain hash up to which a stream is known to be valid.

    If the stream is already revoked, the hash is empty, and `build_revocation` copies it from the earlier revocation.
    """
    if stream_state.waiting:
        first_batch, applied = stream_state.waiting[0], stream_state.applied
        if applied >= first_batch.first_sequence:
            return applied, stream_state.get_chain_hash(applied, b"") or b""
        return first_batch.first_sequence - 1, first_batch.previous_hash
    if stream_state.applied < stream_state.received:
        return stream_state.applied, b""
    return stream_state.received, stream_state.chain_hash


def get_valid_positions(state: FederationState, controller: str, domain: str) -> dict[StreamId, Position]:
    """Returns the last valid event of each stream that `controller` wrote in the subtree of `domain`."""
    positions = {}
    for stream in streams_in_subtree(state, controller, domain):
        stream_state, limit = state.streams[stream], state.limit(stream)
        if limit is not None and stream_state.applied == limit.last:
            positions[stream] = limit.last, limit.chain_hash
        else:
            positions[stream] = last_valid_position(stream_state)
    return positions


def decide_revocation(
    state: FederationState, controller: str, domain: str, reason: str, *, is_deferred: bool
) -> records_pb2.StreamRevocation:
    """Builds a revocation that keeps the controller's existing events. Raises `InvalidWrite` if `reason` is empty.

    A deferred revocation does not end the streams yet. `RecoveryStatus.forbids_ending_streams` says when to defer.
    """
    if is_deferred:
        revocation = build_revocation(state, controller, domain, {}, reason)
        revocation.deferred_by = state.controller
        return revocation
    positions = get_valid_positions(state, controller, domain)
    return build_revocation(state, controller, domain, positions, reason)


def build_cut(state: FederationState, deferred: records_pb2.StreamRevocation) -> records_pb2.StreamRevocation:
    """Builds the revocation that ends the streams of a deferred one. It does not cover a key granted since then."""
    controller, domain = deferred.controller, deferred.domain
    positions = {
        stream: position
        for stream, position in get_valid_positions(state, controller, domain).items()
        if stream.origin.incarnation <= deferred.incarnation
    }
    cut = build_revocation(state, controller, domain, positions, deferred.reason or "unknown")
    cut.incarnation, cut.known_generation = deferred.incarnation, deferred.known_generation
    cut.author_incarnation = deferred.author_incarnation
    return cut


def build_revocation(
    state: FederationState, controller: str, domain: str, positions: Mapping[StreamId, Position], reason: str
) -> records_pb2.StreamRevocation:
    """Builds the record that revokes a controller's streams.

    Args:
        state: The local state.
        controller: The controller to revoke.
        domain: The root of the subtree in which its streams are revoked.
        positions: The last valid event of each stream. Streams that are not listed are invalidated entirely.
        reason: The operator's reason, for the audit log.

    Raises:
        InvalidWrite: If `reason` is empty.
    """
    if not reason:
        raise InvalidWrite("reason is required for the audit log", field="reason")
    revocation = records_pb2.StreamRevocation(
        controller=controller, domain=domain, incarnation=last_incarnation(state, controller), reason=reason
    )
    if (own_incarnation := state.get_own_incarnation()) != FIRST_INCARNATION:
        revocation.author_incarnation = own_incarnation
    if (known := _get_known_generation(state, controller)) < get_generation(revocation.incarnation):
        revocation.known_generation = known
    for stream, (last_sequence, chain_hash) in sorted(positions.items()):
        if last_sequence > 0:
            limit = state.limit(stream)
            earlier_hash = limit.chain_hash if limit and limit.last == last_sequence else b""
            revocation.streams.add(
                domain=stream.domain,
                incarnation=stream.origin.incarnation,
                lane=int(stream.lane),
                last_sequence=last_sequence,
                chain_hash=chain_hash or earlier_hash,
            )
    return revocation


def count_voided_events(state: FederationState, revocation: records_pb2.StreamRevocation) -> int:
    """Returns how many of the revoked controller's events in this log are invalid under a new revocation."""
    if revocation.deferred_by:
        return 0
    streams = streams_in_subtree(state, revocation.controller, revocation.domain)
    return sum(map(state.received, streams)) - sum(end.last_sequence for end in revocation.streams)


def build_key_grant(
    state: FederationState,
    controller: str,
    domain: str,
    public_key: bytes,
    wall_ms: int,
    *,
    is_replacement: bool = False,
) -> records_pb2.KeyGrant:
    """Builds the grant for a controller's new signing key. The first key after a revocation gets a new generation.

    Args:
        state: The local state.
        controller: The controller that owns the key.
        domain: The root of the subtree in which the key is valid.
        public_key: The raw public key.
        wall_ms: The current time, in milliseconds since the epoch.
        is_replacement: True if the same commit revokes the controller.

    Raises:
        WrongState: If no generation is left.
    """
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(controller)
    unrevoked_generations = state.keys.list_generations(controller, after=revoked_incarnation)
    if is_replacement or (revoked_incarnation and not unrevoked_generations):
        valid_from = choose_generation(last_incarnation(state, controller), wall_ms, public_key)
    else:
        valid_from = unrevoked_generations[0] if revoked_incarnation else ""
    key_id = compute_key_id(public_key)
    return records_pb2.KeyGrant(
        controller=controller, domain=domain, key_id=key_id, public_key=public_key, first_incarnation=valid_from
    )


def build_planned_grant(proposal: Proposal, controller: str, domain: str, public_key: bytes) -> records_pb2.KeyGrant:
    """Builds the grant for a planned key change (`federation.writes.key_change`).

    The new key replaces all earlier keys, including any that were granted but never used. Raises `WrongState` if the
    controller is revoked, or has had this key before.
    """
    state, keys = proposal.state, proposal.state.keys
    granted = keys.list_key_ids(controller, domain)
    replaced = [old_id for old_id in granted if not keys.is_revoked(controller, domain, old_id, state.authority)]
    if not replaced:
        raise WrongState(
            f"{controller} is revoked, so it must be replaced",
            next_step="use `souverixctl create token --replace` or `souverixctl federation register-child --replace`",
        )
    grant = build_key_grant(state, controller, domain, public_key, proposal.wall_ms)
    if grant.key_id in granted:
        raise WrongState(f"key {grant.key_id} has already been granted to {controller}", field="public_key")
    grant.replaced_key_ids.extend(replaced)
    grant.endorsement.CopyFrom(proposal.endorse(controller, domain, public_key))
    return grant
