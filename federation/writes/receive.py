"""Decides whether to store a run received from a peer.

A run is accepted, ignored as a duplicate, rejected because of a gap, or quarantined as evidence.
`federation.writes.proposal` records the result, and `federation.state.run_applier` decides when accepted events are
applied.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from federation.errors import InvalidWrite
from federation.events.chain import is_collapsed
from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.rules.acceptance import is_genesis_run
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, OUT_OF_SCOPE
from federation.rules.restrictions import STREAM_REVOKED
from federation.state.late_returns import may_child_return
from federation.state.state import FederationState
from federation.writes.run_verification import RunVerification, verify_run
from souverix.internal.v1 import event_pb2

#: Quarantine reason: the peer sent unknown events attributed to the receiver's current incarnation.
OWN_STREAM_AHEAD = "OWN_STREAM_AHEAD"

#: Quarantine reason: the events do not continue the local hash chain, because of a fork or tampering.
CHAIN_MISMATCH = "CHAIN_MISMATCH"

#: Quarantine reason: a collapsed run of a revoked stream came from a peer that cannot vouch for it.
EVENTS_REMOVED = "EVENTS_REMOVED"

#: Quarantine reason: the run claims a key generation that its writer was not granted.
GENERATION_NOT_GRANTED = "GENERATION_NOT_GRANTED"

#: Maximum size of a run from a peer. Senders aim for half of this. A larger run could overflow a shared commit.
MAX_RUN_BYTES = 512 * 1024

#: Maximum unapplied bytes per stream, or tens of thousands of events. The rest stay with the sender.
MAX_UNAPPLIED_BYTES = 8 * 1024 * 1024

#: Maximum number of blocked streams, because a peer could invent any number of stream IDs. Beyond this limit, each
#: known writer is still allowed one.
MAX_BLOCKED_STREAMS = 1_024


class ReceiveResult(enum.Enum):
    """The outcome of receiving a run."""

    ACCEPTED = "ACCEPTED"
    #: The log already has all the run's events.
    DUPLICATE = "DUPLICATE"
    #: The run does not connect to the local stream. Nothing was stored.
    GAP = "GAP"
    #: The run was rejected and kept as evidence only.
    QUARANTINED = "QUARANTINED"
    #: The limit on unapplied events has been reached. Nothing was stored.
    NO_SPACE = "NO_SPACE"
    #: The receiver's or an ancestor's events arrived before the grant of their signing key. Nothing was stored.
    KEY_AWAITED = "KEY_AWAITED"
    #: The run's domain lost an ID collision, or the run must wait for a recovery (see `federation.sync.name_claims`).
    #: Nothing was stored, and the run must not be acknowledged.
    DECLINED = "DECLINED"


class StreamHead(NamedTuple):
    """A stream's local position: the sequence number and chain hash of its last event."""

    received: int
    chain_hash: bytes


class RunDecision(NamedTuple):
    """The result of checking a received run."""

    result: ReceiveResult
    #: The run, trimmed to its new events if it was accepted.
    run: event_pb2.Run
    #: The quarantine reason, if any.
    reason: str = ""
    writes: Sequence[Write | None] = ()
    #: True if the signature was verified with a known key.
    verified: bool = False


def check_received_run(
    peer: str,
    writer: Origin,
    stream: StreamId,
    run: event_pb2.Run,
    head: StreamHead,
    state: FederationState,
    verification: RunVerification | None,
    wall_ms: int,
) -> RunDecision:
    """Checks the sequence numbers, hash chain and signature of a received run.

    Args:
        peer: The controller that sent the run.
        writer: The local origin. Its own events are accepted only from earlier incarnations and with a known key.
        stream: The run's stream.
        run: The received run.
        head: The stream's local position.
        state: The local state.
        verification: An earlier verification of the run, which is reused if it still applies.
        wall_ms: The current time.

    Raises:
        InvalidWrite: If the run is malformed, too large or in the local lane.
    """
    validate_run(stream, run)
    if stream.lane is Lane.LOCAL:
        raise InvalidWrite(f"{peer} sent events of the local lane, which is never replicated")
    if run.signature.sequence <= head.received:
        return _check_duplicate(peer, stream, run, head, state)
    if run.first_sequence > head.received + 1:
        if peer == stream.origin.controller and _is_closed(peer, stream, head, state):
            # The preceding run was rejected too. Keep this one as evidence, so that its writes are reported.
            return RunDecision(ReceiveResult.QUARANTINED, run, STREAM_REVOKED)
        return RunDecision(ReceiveResult.GAP, run)
    is_own_stream = stream.origin.controller == writer.controller
    if is_own_stream and is_above_writer(state, stream):
        # Once stored, a controller's own events are applied without checks.
        return RunDecision(ReceiveResult.QUARANTINED, run, OUT_OF_SCOPE)
    keys = state.keys
    if (
        is_own_stream
        and state.can_await_grant(stream.origin)
        and not keys.has_key(writer.controller, run.signature.key_id)
    ):
        return RunDecision(ReceiveResult.KEY_AWAITED, run)
    if is_own_stream and stream.origin.incarnation >= writer.incarnation:
        return _classify_mismatched_run(peer, stream, run, state, OWN_STREAM_AHEAD)
    run = trim_run(run, head.received)
    if verification is None or verification.run is not run or verification.previous_hash != head.chain_hash:
        verification = verify_run(stream, run, head.chain_hash, keys, state.decoder)
    if is_collapsed(run) and state.limit(stream) and not can_vouch_for(peer, stream, state):
        return RunDecision(ReceiveResult.QUARANTINED, run, EVENTS_REMOVED)
    if not verification.is_chain_valid:
        return _classify_mismatched_run(peer, stream, run, state, CHAIN_MISMATCH)
    verified = keys.has_key(stream.origin.controller, run.signature.key_id)
    if verified and not verification.is_signature_valid and not keys.is_signature_valid(stream, run.signature):
        return RunDecision(ReceiveResult.QUARANTINED, run, "BATCH_SIGNATURE_INVALID")
    if not verified and is_own_stream:
        # The peer is returning local events after a rollback, and their key grant has not arrived yet.
        return RunDecision(ReceiveResult.KEY_AWAITED, run)
    if not verified and _is_outside_peer_subtree(peer, stream.origin.controller, writer, state):
        known_generations = (FIRST_INCARNATION, *keys.list_generations(stream.origin.controller))
        is_grant_missing = get_generation(stream.origin.incarnation) not in known_generations
        if is_grant_missing or peer not in state.authority.controllers_on_path(stream.domain):
            return RunDecision(ReceiveResult.KEY_AWAITED, run)
        return RunDecision(ReceiveResult.QUARANTINED, run, "KEY_UNKNOWN")
    if verification.writes is None:
        return RunDecision(ReceiveResult.QUARANTINED, run, "UNDECODABLE")
    rejection_reason = _permanent_rejection_reason(stream, run, state)
    if is_own_stream and not rejection_reason and _is_undeclared_overrun(stream, run.signature, state):
        rejection_reason = KEY_SUPERSEDED
    is_returned = rejection_reason == KEY_SUPERSEDED and (
        _may_outlive_retirement(peer, stream, run.signature.key_id, state)
        or may_child_return(state, writer.incarnation, stream, run.signature.key_id, wall_ms)
    )
    if rejection_reason and not is_returned:
        return RunDecision(ReceiveResult.QUARANTINED, run, rejection_reason)
    if _is_closed(peer, stream, head, state):
        return RunDecision(ReceiveResult.QUARANTINED, run, STREAM_REVOKED)
    if not head.received and _exceeds_grant(stream.origin, state, verified=verified):
        return RunDecision(ReceiveResult.QUARANTINED, run, GENERATION_NOT_GRANTED)
    if is_stream_full(state, stream):
        return RunDecision(ReceiveResult.NO_SPACE, run)
    if stream not in state.streams and not (
        _can_add_stream(stream, state, verified=verified)
        or (not verified and is_genesis_run(stream, run.signature, verification.writes[0], keys))
    ):
        return RunDecision(ReceiveResult.NO_SPACE, run)
    return RunDecision(ReceiveResult.ACCEPTED, run, "", verification.writes, verified)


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
    """Returns whether to store a run beyond its key's final position, which a restored writer may have set too low.

    An upstream controller's copy is relayed, unapplied, to the writer, which raises the final position. That
    controller could grant itself a key anyway. In a revoked stream, the revocation's chain hash decides instead.
    """
    if state.limit(stream) is not None:
        return can_vouch_for(peer, stream, state)
    keys, tree, writer = state.keys, state.authority, stream.origin.controller
    return (
        peer in tree.list_upstream_controllers(state.controller)
        and peer in tree.list_upstream_controllers(writer)
        and not keys.is_revoked(writer, keys.find_domain(writer) or "", key_id, tree)
    )


def _exceeds_grant(origin: Origin, state: FederationState, *, verified: bool) -> bool:
    """Returns whether a new stream claims a key generation beyond its writer's grants.

    A run with an unknown key may precede its grant, or contain it, as a genesis does. Such a run has no effect without
    the grant, so it only needs to leave enough higher generations for the writer's replacements.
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
    peer: str, stream: StreamId, run: event_pb2.Run, head: StreamHead, state: FederationState
) -> RunDecision:
    """Checks a run whose sequence numbers are already in the log. It is either a duplicate or a fork."""
    is_last = run.signature.sequence == head.received
    if is_last and run.signature.chain_hash == head.chain_hash:
        return RunDecision(ReceiveResult.DUPLICATE, run)
    if state.validity.truncations.has_adopted_from(stream, peer):
        return RunDecision(ReceiveResult.GAP, run)
    if is_last and _classify_mismatched_run(peer, stream, run, state, CHAIN_MISMATCH).result is ReceiveResult.GAP:
        return RunDecision(ReceiveResult.GAP, run)
    return RunDecision(ReceiveResult.DUPLICATE, run)


def _classify_mismatched_run(
    peer: str, stream: StreamId, run: event_pb2.Run, state: FederationState, reason: str
) -> RunDecision:
    """Classifies a run that does not continue the local stream as a fork (GAP) or a forgery (QUARANTINED).

    If the stream's writer signed the run, a log was rolled back, and the next position comparison will detect the fork.
    An unknown key is tolerated if the run comes from the writer itself or from upstream.
    """
    keys, writer = state.keys, stream.origin.controller
    if keys.has_key(writer, run.signature.key_id):
        is_genuine = keys.is_signature_valid(stream, run.signature)
    else:
        own_domains, peer_domains = (keys.list_granted_domains(state.controller), keys.list_granted_domains(peer))
        is_upstream = any(
            state.authority.is_within(domain, peer_domain)
            for domain in own_domains - peer_domains
            for peer_domain in peer_domains
        )
        # A controller that has lost its entire log does not even know its own domain.
        is_genuine = not own_domains or is_upstream or writer in (state.controller, peer)
    if is_genuine and state.limit(stream) is not None:
        # Neither side may have the fork that the revocation refers to, in which case reconnecting would loop forever.
        return RunDecision(ReceiveResult.QUARANTINED, run, _permanent_rejection_reason(stream, run, state) or reason)
    return RunDecision(ReceiveResult.GAP if is_genuine else ReceiveResult.QUARANTINED, run, reason)


def can_vouch_for(peer: str, stream: StreamId, state: FederationState) -> bool:
    """Returns whether `peer` is trusted to send collapsed runs of a revoked stream.

    With the revoked key, such a run could connect forged events to the revocation's chain hash. The peer must therefore
    be upstream of this controller, or have the stream's domain in its subtree. A controller with an empty log trusts
    any peer, because it does not yet know which controllers serve which domains.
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
    own_domains, peer_domains = (keys.list_granted_domains(local_origin.controller), keys.list_granted_domains(peer))
    origin_domains = keys.list_granted_domains(controller)
    is_downstream = any(
        is_within(domain, own_domain) for domain in peer_domains - own_domains for own_domain in own_domains
    )
    return is_downstream and any(
        not any(is_within(origin_domain, peer_domain) for peer_domain in peer_domains)
        for origin_domain in origin_domains
    )


def _permanent_rejection_reason(stream: StreamId, run: event_pb2.Run, state: FederationState) -> str:
    """Returns the reason why a revocation or key retirement rules out the run, or an empty string.

    Storing such a run would block the genuine events.
    """
    limit = state.limit(stream)
    if limit is not None and run.first_sequence > limit.last:
        return limit.reason
    keys, table = state.keys, state.authority
    first_sequence, last_sequence, key_id = run.first_sequence, run.signature.sequence, run.signature.key_id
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


def validate_run(stream: StreamId, run: event_pb2.Run) -> None:
    """Raises `InvalidWrite` if a run is empty, does not end at its signature, or is too large."""
    if not run.events or run.first_sequence < 1:
        raise InvalidWrite(f"invalid event batch for {stream}: no events, or the first sequence number is 0")
    if run.signature.sequence != run.first_sequence + len(run.events) - 1:
        raise InvalidWrite(f"invalid event batch for {stream}: the signature is not for the last sequence number")
    if (size_bytes := sum(map(len, run.events[:]))) > MAX_RUN_BYTES:
        raise InvalidWrite(f"event batch for {stream} is too large ({size_bytes} bytes, limit {MAX_RUN_BYTES})")


def trim_run(run: event_pb2.Run, after_sequence: int) -> event_pb2.Run:
    """Returns the part of a run after sequence number `after_sequence`."""
    if run.first_sequence > after_sequence:
        return run
    return event_pb2.Run(
        stream=run.stream,
        first_sequence=after_sequence + 1,
        events=run.events[after_sequence + 1 - run.first_sequence :],
        signature=run.signature,
        removed_hlc=run.removed_hlc,
        arrivals=run.arrivals,
    )
