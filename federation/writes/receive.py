"""Decides whether to store a batch received from a peer.

A batch is accepted, ignored as a duplicate, declined, rejected because of a gap, or quarantined as evidence.
`federation.writes.proposal` records the result, and `federation.state.batch_applier` decides when accepted events are
applied.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from federation.errors import InvalidWrite
from federation.events.chain import is_collapsed
from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.rules.acceptance import is_genesis_batch
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, OUT_OF_SCOPE
from federation.rules.restrictions import STREAM_REVOKED
from federation.state.late_returns import may_child_return
from federation.state.state import FederationState
from federation.writes.batch_verification import BatchVerification, verify_batch
from souverix.internal.v1 import event_pb2

#: Quarantine reason: the peer sent unknown events attributed to the receiver's current incarnation.
OWN_STREAM_AHEAD = "OWN_STREAM_AHEAD"

#: Quarantine reason: the events do not continue the local hash chain, because of a fork or tampering.
CHAIN_MISMATCH = "CHAIN_MISMATCH"

#: Quarantine reason: the batch claims a key generation that its writer was not granted.
GENERATION_NOT_GRANTED = "GENERATION_NOT_GRANTED"

#: Maximum size of a batch from a peer. Senders aim for half of this. A larger batch could overflow a shared commit.
MAX_BATCH_BYTES = 512 * 1024

#: Maximum unapplied bytes per stream, or tens of thousands of events. The rest stay with the sender.
MAX_UNAPPLIED_BYTES = 8 * 1024 * 1024

#: Maximum number of blocked streams, because a peer could invent any number of stream IDs. Beyond this limit, each
#: known writer is still allowed one.
MAX_BLOCKED_STREAMS = 1_024


class ReceiveResult(enum.Enum):
    """The outcome of receiving a batch."""

    ACCEPTED = "ACCEPTED"
    #: The log already has all the batch's events.
    DUPLICATE = "DUPLICATE"
    #: The batch does not connect to the local stream. Nothing was stored.
    GAP = "GAP"
    #: The batch was rejected and kept as evidence only.
    QUARANTINED = "QUARANTINED"
    #: The limit on unapplied events has been reached. Nothing was stored.
    NO_SPACE = "NO_SPACE"
    #: The receiver's or an ancestor's events arrived before the grant of their signing key. Nothing was stored.
    KEY_AWAITED = "KEY_AWAITED"
    #: The batch's domain lost an ID collision, or the batch must wait for a recovery (see
    #: `federation.sync.name_claims`), or the peer cannot vouch for a collapsed batch of a revoked stream. Nothing was
    #: stored, and the batch must not be acknowledged.
    DECLINED = "DECLINED"


class StreamHead(NamedTuple):
    """A stream's local position: the sequence number and chain hash of its last event."""

    received: int
    chain_hash: bytes


class BatchDecision(NamedTuple):
    """The result of checking a received batch."""

    result: ReceiveResult
    #: The batch, trimmed to its new events if it was accepted.
    batch: event_pb2.EventBatch
    #: The quarantine reason, if any.
    reason: str = ""
    writes: Sequence[Write | None] = ()
    #: True if the signature was verified with a known key.
    verified: bool = False


def check_received_batch(
    peer: str,
    writer: Origin,
    stream: StreamId,
    batch: event_pb2.EventBatch,
    head: StreamHead,
    state: FederationState,
    verification: BatchVerification | None,
    wall_ms: int,
) -> BatchDecision:
    """Checks the sequence numbers, hash chain and signature of a received batch.

    Args:
        peer: The controller that sent the batch.
        writer: The local origin. Its own events are accepted only from earlier incarnations and with a known key.
        stream: The batch's stream.
        batch: The received batch.
        head: The stream's local position.
        state: The local state.
        verification: An earlier verification of the batch, which is reused if it still applies.
        wall_ms: The current time.

    Raises:
        InvalidWrite: If the batch is malformed, too large or in the local lane.
    """
    validate_batch(stream, batch)
    if stream.lane is Lane.LOCAL:
        raise InvalidWrite(f"{peer} sent events of the local lane, which is never replicated")
    if batch.signature.sequence <= head.received:
        return _check_duplicate(peer, stream, batch, head, state)
    if batch.first_sequence > head.received + 1:
        if peer == stream.origin.controller and _is_closed(peer, stream, head, state):
            # The preceding batch was rejected too. Keep this one as evidence, so that its writes are reported.
            return BatchDecision(ReceiveResult.QUARANTINED, batch, STREAM_REVOKED)
        return BatchDecision(ReceiveResult.GAP, batch)
    is_own_stream = stream.origin.controller == writer.controller
    if is_own_stream and is_above_writer(state, stream):
        # Once stored, a controller's own events are applied without checks.
        return BatchDecision(ReceiveResult.QUARANTINED, batch, OUT_OF_SCOPE)
    keys = state.keys
    batch_end = StreamHead(batch.signature.sequence, batch.signature.chain_hash)
    needs_key = is_own_stream and not (
        _is_certified_return(peer, stream, batch, state)
        or is_decided_range(peer, stream, head.received + 1, batch_end, state)
    )
    if (
        needs_key
        and state.can_await_grant(stream.origin)
        and not keys.has_key(writer.controller, batch.signature.key_id)
    ):
        return BatchDecision(ReceiveResult.KEY_AWAITED, batch)
    if is_own_stream and stream.origin.incarnation >= writer.incarnation:
        return _classify_mismatched_batch(peer, stream, batch, state, OWN_STREAM_AHEAD)
    batch = trim_batch(batch, head.received)
    if verification is None or verification.batch is not batch or verification.previous_hash != head.chain_hash:
        verification = verify_batch(stream, batch, head.chain_hash, keys, state.decoder)
    if is_collapsed(batch) and state.limit(stream) and not can_vouch_for(peer, stream, state):
        # An honest child sends these to a rebuilt parent, and a batch without events is no evidence of a forgery.
        return BatchDecision(ReceiveResult.DECLINED, batch)
    if not verification.is_chain_valid:
        return _classify_mismatched_batch(peer, stream, batch, state, CHAIN_MISMATCH)
    verified = keys.has_key(stream.origin.controller, batch.signature.key_id)
    if verified and not verification.is_signature_valid and not keys.is_signature_valid(stream, batch.signature):
        return BatchDecision(ReceiveResult.QUARANTINED, batch, "BATCH_SIGNATURE_INVALID")
    if not verified and needs_key:
        # The peer is returning local events after a rollback, and their key grant has not arrived yet.
        return BatchDecision(ReceiveResult.KEY_AWAITED, batch)
    if not verified and _is_outside_peer_subtree(peer, stream.origin.controller, writer, state):
        known_generations = (FIRST_INCARNATION, *keys.list_generations(stream.origin.controller))
        is_grant_missing = get_generation(stream.origin.incarnation) not in known_generations
        if is_grant_missing or peer not in state.authority.controllers_on_path(stream.domain):
            return BatchDecision(ReceiveResult.KEY_AWAITED, batch)
        return BatchDecision(ReceiveResult.QUARANTINED, batch, "KEY_UNKNOWN")
    if verification.writes is None:
        return BatchDecision(ReceiveResult.QUARANTINED, batch, "UNDECODABLE")
    rejection_reason = _permanent_rejection_reason(stream, batch, state)
    if is_own_stream and not rejection_reason and _is_undeclared_overrun(stream, batch.signature, state):
        rejection_reason = KEY_SUPERSEDED
    is_returned = rejection_reason == KEY_SUPERSEDED and (
        _may_outlive_retirement(peer, stream, batch.signature.key_id, state)
        or may_child_return(state, writer.incarnation, stream, batch.signature.key_id, wall_ms)
    )
    if rejection_reason and not is_returned:
        return BatchDecision(ReceiveResult.QUARANTINED, batch, rejection_reason)
    if _is_closed(peer, stream, head, state):
        return BatchDecision(ReceiveResult.QUARANTINED, batch, STREAM_REVOKED)
    if not head.received and _exceeds_grant(stream.origin, state, verified=verified):
        return BatchDecision(ReceiveResult.QUARANTINED, batch, GENERATION_NOT_GRANTED)
    if is_stream_full(state, stream):
        return BatchDecision(ReceiveResult.NO_SPACE, batch)
    if stream not in state.streams and not (
        _can_add_stream(stream, state, verified=verified)
        or (not verified and is_genesis_batch(stream, batch.signature, verification.writes[0], keys))
    ):
        return BatchDecision(ReceiveResult.NO_SPACE, batch)
    return BatchDecision(ReceiveResult.ACCEPTED, batch, "", verification.writes, verified)


def _is_certified_return(peer: str, stream: StreamId, batch: event_pb2.EventBatch, state: FederationState) -> bool:
    """Returns whether an upstream peer is returning events that the stream's revocation lists as valid.

    Their key's grant may be lost or void, and then never arrives. The revocation's chain hash verifies them instead.
    """
    limit = state.limit(stream)
    return (
        limit is not None
        and bool(limit.chain_hash)
        and batch.first_sequence <= limit.last
        and peer in state.authority.list_upstream_controllers(state.controller)
    )


def is_decided_range(peer: str, stream: StreamId, first_sequence: int, end: StreamHead, state: FederationState) -> bool:
    """Returns whether an upstream peer is sending only events that an operator has accepted or discarded.

    An operator decides about events whose key grant is lost or void, so waiting for the grant would never end.
    """
    next_sequence = first_sequence
    for decision in sorted(state.validity.restrictions.decisions(stream)):
        is_other_fork = decision.last == end.received and decision.chain_hash != end.chain_hash
        if decision.first <= next_sequence <= decision.last and not is_other_fork:
            next_sequence = decision.last + 1
    is_covered = first_sequence <= end.received < next_sequence
    return is_covered and peer in state.authority.list_upstream_controllers(state.controller)


def is_stream_full(state: FederationState, stream: StreamId) -> bool:
    """Returns whether a blocked stream has reached its limit of unapplied events."""
    return stream in state.blocked and state.streams[stream].waiting_bytes >= MAX_UNAPPLIED_BYTES


def _is_undeclared_overrun(stream: StreamId, signature: event_pb2.BatchSignature, state: FederationState) -> bool:
    """Returns whether a retired key has signed beyond its final position in a domain that is not in the tree."""
    keys, tree = state.keys, state.authority
    return tree.get_path(stream.domain) is None and keys.is_retired_before(
        stream, keys.find_domain(stream.origin.controller) or "", signature.sequence, signature.key_id, tree
    )


def _may_outlive_retirement(peer: str, stream: StreamId, key_id: str, state: FederationState) -> bool:
    """Returns whether to store a batch beyond its key's final position, which a restored writer may have set too low.

    An upstream controller's copy is relayed, unapplied, to the writer, which raises the final position. That
    controller could grant itself a key anyway. In a revoked stream, the revocation's chain hash decides instead.

    In a retired domain, the copy is also relayed upstream. The position may never be raised, and a child would wait for
    its acknowledgement forever.
    """
    if state.limit(stream) is not None:
        return can_vouch_for(peer, stream, state)
    keys, tree, writer = state.keys, state.authority, stream.origin.controller
    return (
        (peer in tree.list_upstream_controllers(state.controller) or stream.domain in tree.retired)
        and peer in tree.list_upstream_controllers(writer)
        and not keys.is_revoked(writer, keys.find_domain(writer) or "", key_id, tree)
    )


def _exceeds_grant(origin: Origin, state: FederationState, *, verified: bool) -> bool:
    """Returns whether a new stream claims a key generation beyond its writer's grants.

    A batch with an unknown key may precede its grant, or contain it, as a genesis does. Such a batch has no effect
    without the grant, so it only needs to leave enough higher generations for the writer's replacements.
    """
    controller, incarnation = origin
    if verified:
        return get_generation(incarnation) > state.keys.get_latest_generation(controller)
    return not state.keys.is_generation_plausible(controller, incarnation)


def _is_closed(peer: str, stream: StreamId, head: StreamHead, state: FederationState) -> bool:
    """Returns whether a revocation forbids `peer` to extend the local stream.

    While a revocation is deferred, only upstream controllers may extend the stream. The controllers upstream of the
    revocation's author rely on the author to enforce this, and still accept the events that it received earlier.
    """
    restrictions, tree = state.validity.restrictions, state.authority
    if not restrictions.affects(stream):
        return False
    if (limit := state.limit(stream)) is not None:
        return head.received >= limit.last
    return peer not in tree.list_upstream_controllers(state.controller) and any(
        state.controller not in tree.list_upstream_controllers(author)
        for author in restrictions.list_deferring_controllers(stream, tree.is_within)
    )


def _can_add_stream(stream: StreamId, state: FederationState, *, verified: bool) -> bool:
    """Returns whether a new stream can be stored without exceeding the limit on blocked streams.

    A verified writer is always allowed one blocked stream, so that other writers cannot lock it out.
    """
    if len(state.blocked) < MAX_BLOCKED_STREAMS:
        return True
    writer = stream.origin.controller
    return verified and all(blocked_stream.origin.controller != writer for blocked_stream in state.blocked)


def _check_duplicate(
    peer: str, stream: StreamId, batch: event_pb2.EventBatch, head: StreamHead, state: FederationState
) -> BatchDecision:
    """Checks a batch whose sequence numbers are already in the log. It is either a duplicate or a fork."""
    is_last = batch.signature.sequence == head.received
    if is_last and batch.signature.chain_hash == head.chain_hash:
        return BatchDecision(ReceiveResult.DUPLICATE, batch)
    if state.validity.truncations.has_adopted_from(stream, peer):
        return BatchDecision(ReceiveResult.GAP, batch)
    if is_last and _classify_mismatched_batch(peer, stream, batch, state, CHAIN_MISMATCH).result is ReceiveResult.GAP:
        return BatchDecision(ReceiveResult.GAP, batch)
    return BatchDecision(ReceiveResult.DUPLICATE, batch)


def _classify_mismatched_batch(
    peer: str, stream: StreamId, batch: event_pb2.EventBatch, state: FederationState, reason: str
) -> BatchDecision:
    """Classifies a batch that does not continue the local stream as a fork (GAP) or a forgery (QUARANTINED).

    If the stream's writer signed the batch, a log was rolled back, and the next position comparison will detect the
    fork. An unknown key is tolerated if the batch comes from the writer itself or from upstream.
    """
    keys, writer = state.keys, stream.origin.controller
    if keys.has_key(writer, batch.signature.key_id):
        is_genuine = keys.is_signature_valid(stream, batch.signature)
    else:
        own_domains, peer_domains = keys.list_granted_domains(state.controller), keys.list_granted_domains(peer)
        is_upstream = any(
            state.authority.is_within(domain, peer_domain)
            for domain in own_domains - peer_domains
            for peer_domain in peer_domains
        )
        # A controller that has lost its entire log does not even know its own domain.
        is_genuine = not own_domains or is_upstream or writer in (state.controller, peer)
    if is_genuine and state.limit(stream) is not None:
        # Neither side may have the fork that the revocation refers to, in which case reconnecting would loop forever.
        return BatchDecision(
            ReceiveResult.QUARANTINED, batch, _permanent_rejection_reason(stream, batch, state) or reason
        )
    return BatchDecision(ReceiveResult.GAP if is_genuine else ReceiveResult.QUARANTINED, batch, reason)


def can_vouch_for(peer: str, stream: StreamId, state: FederationState) -> bool:
    """Returns whether `peer` is trusted to send collapsed batches of a revoked stream.

    With the revoked key, such a batch could connect forged events to the revocation's chain hash. The peer must
    therefore be upstream of this controller, or have the stream's domain in its subtree. A controller with an empty log
    trusts any peer, because it does not yet know which controllers serve which domains.
    """
    own_domains, peer_domains = (
        state.keys.list_granted_domains(state.controller),
        state.keys.list_granted_domains(peer),
    )
    return not own_domains or any(
        state.authority.is_within(domain, peer_domain)
        for domain in (stream.domain, *(own_domains - peer_domains))
        for peer_domain in peer_domains
    )


def _is_outside_peer_subtree(peer: str, controller: str, local_origin: Origin, state: FederationState) -> bool:
    """Returns whether a downstream peer is sending events from a controller outside the peer's subtree.

    Such events must be signed with a known key. Otherwise, forged events could take the sequence numbers of the genuine
    events, which arrive over another link.
    """
    keys, is_within = state.keys, state.authority.is_within
    own_domains, peer_domains = keys.list_granted_domains(local_origin.controller), keys.list_granted_domains(peer)
    origin_domains = keys.list_granted_domains(controller)
    is_downstream = any(
        is_within(domain, own_domain) for domain in peer_domains - own_domains for own_domain in own_domains
    )
    return is_downstream and any(
        not any(is_within(origin_domain, peer_domain) for peer_domain in peer_domains)
        for origin_domain in origin_domains
    )


def _permanent_rejection_reason(stream: StreamId, batch: event_pb2.EventBatch, state: FederationState) -> str:
    """Returns the reason why a revocation or key retirement rules out the batch, or an empty string.

    Storing such a batch would block the genuine events.
    """
    limit = state.limit(stream)
    if limit is not None and batch.first_sequence > limit.last:
        return limit.reason
    keys, table = state.keys, state.authority
    first_sequence, last_sequence, key_id = batch.first_sequence, batch.signature.sequence, batch.signature.key_id
    controller = stream.origin.controller
    if not keys.has_restrictions(controller) or not keys.has_key(controller, key_id):
        return ""
    is_in_tree = table.get_path(stream.domain) is not None
    if not is_in_tree or is_above_writer(state, stream):
        return KEY_NOT_VALID if is_signed_by_revoked_key(state, stream, key_id) else ""
    reason = keys.check_entitlement(stream, stream.domain, last_sequence, key_id, table)
    if reason not in (KEY_SUPERSEDED, KEY_NOT_VALID):
        return ""
    decisions = state.validity.restrictions.decisions(stream)
    return (
        ""
        if any(decision.first <= first_sequence and last_sequence <= decision.last for decision in decisions)
        else reason
    )


def is_above_writer(state: FederationState, stream: StreamId) -> bool:
    """Returns whether a stream is in an ancestor of its writer's domain, where only a thief would write."""
    domains = state.keys.list_granted_domains(stream.origin.controller)
    return (
        bool(domains)
        and stream.domain not in domains
        and all(state.authority.is_within(domain, stream.domain) for domain in domains)
    )


def is_signed_by_revoked_key(state: FederationState, stream: StreamId, key_id: str) -> bool:
    """Returns whether a revoked key has signed a stream of an unrevoked incarnation, such as its replacement's."""
    keys, (controller, incarnation) = state.keys, stream.origin
    domains = keys.find_domains_of_key(controller, key_id)
    return (
        bool(domains)
        and incarnation > state.validity.restrictions.revoked_incarnation(controller)
        and all(keys.is_revoked(controller, domain, key_id, state.authority) for domain in domains)
    )


def validate_batch(stream: StreamId, batch: event_pb2.EventBatch) -> None:
    """Raises `InvalidWrite` if a batch is empty, does not end at its signature, or is too large."""
    if not batch.events or batch.first_sequence < 1:
        raise InvalidWrite(f"invalid event batch for {stream}: no events, or the first sequence number is 0")
    if batch.signature.sequence != batch.first_sequence + len(batch.events) - 1:
        raise InvalidWrite(f"invalid event batch for {stream}: the signature is not for the last sequence number")
    if (size_bytes := sum(map(len, batch.events[:]))) > MAX_BATCH_BYTES:
        raise InvalidWrite(f"event batch for {stream} is too large ({size_bytes} bytes, limit {MAX_BATCH_BYTES})")


def trim_batch(batch: event_pb2.EventBatch, after_sequence: int) -> event_pb2.EventBatch:
    """Returns the part of a batch after sequence number `after_sequence`."""
    if batch.first_sequence > after_sequence:
        return batch
    return event_pb2.EventBatch(
        stream=batch.stream,
        first_sequence=after_sequence + 1,
        events=batch.events[after_sequence + 1 - batch.first_sequence :],
        signature=batch.signature,
        removed_hlc=batch.removed_hlc,
        arrivals=batch.arrivals,
    )
