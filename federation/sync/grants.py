"""Lets a child prove its membership to a parent that lost the proof in a restore.

A parent declares a child's domain, signing key and CA in that domain's control lane, so only the child's subtree and
the parent's ancestors have a copy. These signed events are the child's *grant*. A parent that was restored from an
older backup cannot authenticate the child, and therefore cannot get the grant back by sync.

1. The child calls `read_grant`, and sends the result over the network or in a bundle.
2. The parent calls `verify_grant`. A valid grant proves only that the child *was* a member. It may have been retired or
   revoked later, and a stolen child would not say so. Nothing takes effect yet.
3. An administrator confirms the membership, and the parent calls `admit`. This appends the original events instead of
   declaring the domain again, so both logs agree, and everything that the child has written stays valid.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from federation.errors import InvalidWrite, WrongState
from federation.events.aspects import AUTHORITY, CERTIFICATE_AUTHORITY, KEY_GRANT, STREAM_REVOKED
from federation.events.chain import chain_start, extend_chain
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.state import FederationState
from federation.sync.fork_search import LogQuery, read_batch
from federation.sync.name_claims import serves_other_domain
from federation.sync.outbox import MAX_JOINED_BYTES
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult, StreamHead, validate_batch
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2

#: Size limits for a grant. It is usually one batch of about 2 KiB, but sync may have joined later events to that batch.
MAX_GRANT_BATCHES = 64
MAX_GRANT_BYTES = MAX_JOINED_BYTES + 64 * 1024


class GrantRejected(WrongState):
    """A grant is invalid, or its holder cannot be admitted."""

    reason = "GRANT_REJECTED"


@dataclass(frozen=True, slots=True)
class Grant:
    """A grant whose signatures are verified."""

    #: The newest signing key in the grant.
    key: records_pb2.KeyGrant
    #: The signed events, oldest first.
    batches: Sequence[event_pb2.EventBatch]
    #: The child's highest incarnation that these events revoke, or empty.
    revoked_incarnation: str

    @property
    def domain(self) -> str:
        """The child's domain."""
        return self.key.domain

    @property
    def controller(self) -> str:
        """The child's controller."""
        return self.key.controller


def read_grant(state: FederationState, domain: str, parent: str) -> LogQuery[sync_pb2.SignedGrant]:
    """Reads this controller's proof of membership: the events in which `parent` declared its domain, key and CA.

    The result is truncated to the grant size limits, and is empty before the first sync.
    """
    current_writes: Sequence[Write] = (
        *state.siblings(Key(domain, f"controllers/{state.controller}", KEY_GRANT)),
        *state.siblings(Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY)),
    )
    # The first batch of every stream is included, because one of them declares the domain.
    end_sequences = {
        stream: max((write.sequence for write in current_writes if write.origin == stream.origin), default=1)
        for stream in state.streams
        if (stream.domain, stream.origin.controller, stream.lane) == (domain, parent, Lane.CONTROL)
    }
    grant = sync_pb2.SignedGrant()
    for stream, end_sequence in sorted(end_sequences.items()):
        last_sequence = 0
        while last_sequence < min(end_sequence, state.received(stream)):
            batch = yield from read_batch(state.streams[stream].index, stream, last_sequence + 1)
            grant.batches.append(batch)
            if _is_too_large(grant):
                del grant.batches[-1]
                return grant
            last_sequence = batch.signature.sequence
    return grant


def verify_grant(state: FederationState, own_domain: str, signed_grant: sync_pb2.SignedGrant) -> Grant:
    """Verifies that this controller issued the membership grant to a child of `own_domain`. Raises `GrantRejected`."""
    if _is_too_large(signed_grant):
        raise GrantRejected(
            f"the membership grant exceeds {MAX_GRANT_BATCHES} event batches or {MAX_GRANT_BYTES} bytes"
        )
    try:
        writes = list(_verify_and_decode_batches(state, own_domain, signed_grant.batches))
    except InvalidWrite as error:
        raise GrantRejected("the membership grant is malformed") from error
    keys = [write.body() for write in writes if write.aspect == KEY_GRANT]
    if not keys or writes[0].aspect != AUTHORITY or writes[0].body().parent != own_domain:
        raise GrantRejected(f"the membership grant does not declare a child of {own_domain}")
    revocations = (write.body() for write in writes if write.aspect == STREAM_REVOKED)
    revoked_incarnation = max(
        (revocation.incarnation for revocation in revocations if not revocation.positions_only), default=""
    )
    return Grant(keys[-1], tuple(signed_grant.batches), revoked_incarnation)


def find_grant_blocker(state: FederationState, grant: Grant) -> str:
    """Returns why a verified grant cannot be admitted now, or an empty string if it can."""
    domain, controller = grant.domain, grant.controller
    if domain in state.authority.retired:
        return f"domain {domain} is retired"
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(controller)
    if revoked_incarnation and grant.key.first_incarnation <= revoked_incarnation:
        return f"the signing key of {controller} was revoked"
    if _is_name_reused(state, grant):
        return f"the ID {domain} or {controller} now belongs to a different domain"
    if all(_is_in_log(state, batch) for batch in grant.batches):
        return f"{state.controller} already has this grant"
    return ""


def lost_incarnation(state: FederationState, grant: Grant) -> str:
    """Returns this controller's latest incarnation with events that are in the grant but not in the log, or "".

    The controller must start a later incarnation before it can `admit` the grant.
    """
    return max((batch.stream.incarnation for batch in grant.batches if not _is_in_log(state, batch)), default="")


def admit(proposal: Proposal, grant: Grant) -> None:
    """Readmits a child by appending the events of its verified grant. Raises `GrantRejected` on failure."""
    if reason := find_grant_blocker(proposal.state, grant):
        raise GrantRejected(f"{grant.controller} cannot be admitted: {reason}")
    for batch in grant.batches:
        if proposal.receive(grant.controller, batch) not in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE):
            raise GrantRejected(f"the grant of {grant.controller} conflicts with the local event log")
    proposal.close()


def _is_too_large(grant: sync_pb2.SignedGrant) -> bool:
    return len(grant.batches) > MAX_GRANT_BATCHES or grant.ByteSize() > MAX_GRANT_BYTES


def _verify_and_decode_batches(
    state: FederationState, own_domain: str, batches: Sequence[event_pb2.EventBatch]
) -> Iterator[Write]:
    """Verifies and decodes batches, which must be gapless prefixes of this controller's control streams in a domain."""
    heads: dict[StreamId, StreamHead] = {}
    for batch in batches:
        stream = stream_from_message(batch.stream)
        validate_batch(stream, batch)
        head = heads.get(stream) or StreamHead(0, chain_start(stream))
        first_sequence, last_sequence = head.received + 1, batch.signature.sequence
        if (
            (stream.domain, stream.lane) != (batches[0].stream.domain, Lane.CONTROL)
            or stream.origin.controller != state.controller
            or batch.first_sequence != first_sequence
            or not state.keys.is_signature_valid(stream, batch.signature)
            or extend_chain(head.chain_hash, batch.events) != batch.signature.chain_hash
            or state.keys.check_entitlement(stream, own_domain, last_sequence, batch.signature.key_id, state.authority)
            or state.keys.is_revoked(state.controller, own_domain, batch.signature.key_id, state.authority)
        ):
            raise GrantRejected(
                f"the grant is not signed by a valid key of {state.controller}. If that key is revoked, or is still "
                "unknown after recovery mode has ended, the child must join with a new token"
            )
        heads[stream] = StreamHead(last_sequence, batch.signature.chain_hash)
        # Decoding is the expensive step, and the caller is not authenticated, so it comes last.
        yield from filter(None, state.decoder.decode_batch(stream, batch, batch.events[:]))


def _is_in_log(state: FederationState, batch: event_pb2.EventBatch) -> bool:
    return state.received(stream_from_message(batch.stream)) >= batch.signature.sequence


def _is_name_reused(state: FederationState, grant: Grant) -> bool:
    """Returns whether the log has a different declaration of the grant's domain or controller."""
    is_known = grant.domain in state.authority.records
    return serves_other_domain(state, grant.controller, grant.domain) or (
        is_known and not state.received(stream_from_message(grant.batches[0].stream))
    )
