"""Lets a child prove its membership to a parent that lost the proof in a restore.

A parent declares a child's domain, signing key and CA in that domain's control lane, so only the child's subtree and
the parent's ancestors have a copy. These signed events are the child's *grant*. A parent that was restored from an
older backup cannot authenticate the child, and therefore cannot get the grant back by sync.

1. The child calls `read_grant`, and sends the result over the network or in a bundle.
2. The parent calls `verify_grant`. A valid grant proves only that the child *was* a member. It may have been retired or
   revoked later, and a stolen child would not say so. Nothing takes effect yet.
3. An administrator confirms the membership, and the parent calls `admit`. This appends the original events instead of
   declaring the domain again, so both logs agree, and everything that the child has written stays valid.

A domain that was declared before its controller joined can have any number of events before the grant, such as its
nodes. If they are too many, the child sends *excerpts*: signed batches in which only the membership events are
readable. A stream cannot be appended across a gap, and a declaration may have been repeated since the restore, so the
parent writes the membership events of such a domain again, with their original timestamps. Sync then returns the rest.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from federation.errors import InvalidWrite, WrongState
from federation.events.aspects import AUTHORITY, CERTIFICATE_AUTHORITY, KEY_GRANT, STREAM_REVOKED
from federation.events.chain import DIGEST_BYTES, build_placeholder, chain_start, extend_chain, hash_excerpt
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Aspect, Key, Lane, StreamId
from federation.state.state import FederationState
from federation.sync.fork_search import LogQuery, read_batch
from federation.sync.name_claims import serves_other_domain
from federation.sync.outbox import MAX_JOINED_BYTES
from federation.writes.membership_copies import MembershipDecision, is_lost, reinstate
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult, StreamHead, validate_batch
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2

#: Size limits for a grant. It is usually one batch of about 2 KiB, but sync may have joined later events to that batch.
MAX_GRANT_BATCHES = 64
MAX_GRANT_BYTES = MAX_JOINED_BYTES + 64 * 1024

#: In order of importance for `Grant.recency`.
_MEMBERSHIP_ASPECTS: tuple[Aspect, ...] = (KEY_GRANT, STREAM_REVOKED, CERTIFICATE_AUTHORITY, AUTHORITY)


class GrantRejected(WrongState):
    """A grant is invalid, or its holder cannot be admitted."""

    reason = "GRANT_REJECTED"


@dataclass(frozen=True, slots=True)
class Grant:
    """A grant whose signatures are verified."""

    #: The newest signing key in the grant.
    key: records_pb2.KeyGrant
    #: The timestamp at which that key was granted.
    key_hlc: int
    #: The domain of the controller that issued the grant.
    parent: str
    #: The signed events.
    signed: sync_pb2.SignedGrant
    #: The newest value of each membership record in these events.
    decisions: Sequence[MembershipDecision]
    #: True if the child's join created the domain, and False if the domain was declared first.
    creates_domain: bool
    #: The child's highest incarnation that these events revoke, or empty.
    revoked_incarnation: str

    @property
    def recency(self) -> list[tuple[str, int]]:
        """Orders the grants of one child by the positions of their newest membership events.

        The position of the last batch would not do. Anybody who has the parent's batches can present excerpts that end
        later than the child's, but hide its newest key or the revocation of an older one.
        """
        writes = [write for _, write in self.decisions]
        return [
            max(
                ((write.origin.incarnation, write.sequence) for write in writes if write.aspect == aspect),
                default=("", 0),
            )
            for aspect in _MEMBERSHIP_ASPECTS
        ]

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

    The result is truncated to the grant size limits, and is empty until the controller has received its join. If
    `parent` has written none of these events, the result has those of the upstream controller that registered this one.
    `parent` cannot admit them, but it then reports the lost child, which an air gap would otherwise hide.
    """
    if state.authority.get_record(domain) is not None and not state.authority.has_controller(domain):
        return sync_pb2.SignedGrant()
    subject = f"controllers/{state.controller}"
    current_writes: Sequence[Write] = (
        *state.siblings(Key(domain, subject, KEY_GRANT)),
        *state.siblings(Key(domain, subject, STREAM_REVOKED)),
        *state.siblings(Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY)),
    )
    streams = [
        stream
        for stream in sorted(state.stream_directory.list_streams([domain]))
        if stream.lane is Lane.CONTROL and state.received(stream)
    ]
    issuers = {parent}
    if all(stream.origin.controller != parent for stream in streams):
        issuers = {write.origin.controller for write in current_writes if write.aspect == KEY_GRANT}
    # The first event of every stream is included, because one of them may declare the domain.
    sequences = {
        stream: sorted({1, *(write.sequence for write in current_writes if write.origin == stream.origin)})
        for stream in streams
        if stream.origin.controller in issuers
    }
    return (yield from _read_prefixes(state, sequences)) or (yield from _read_excerpts(state, sequences))


def _read_prefixes(
    state: FederationState, sequences: Mapping[StreamId, Sequence[int]]
) -> LogQuery[sync_pb2.SignedGrant | None]:
    """Reads each stream from its start up to the last of its `sequences`. Returns None if that is too much."""
    grant = sync_pb2.SignedGrant()
    for stream, (*_, end_sequence) in sequences.items():
        last_sequence = 0
        while last_sequence < min(end_sequence, state.received(stream)):
            batch = yield from read_batch(state.streams[stream].index, stream, last_sequence + 1)
            grant.batches.append(batch)
            if _is_too_large(grant):
                return None
            last_sequence = batch.signature.sequence
    return grant


def _read_excerpts(
    state: FederationState, sequences: Mapping[StreamId, Sequence[int]]
) -> LogQuery[sync_pb2.SignedGrant]:
    """Reads excerpts of the batches that contain `sequences`. If they do not all fit, the newest are kept."""
    excerpts: list[tuple[event_pb2.EventBatch, bytes]] = []
    for stream, stream_sequences in sequences.items():
        index, last_sequence = state.streams[stream].index, 0
        for sequence in stream_sequences:
            if not last_sequence < sequence <= state.received(stream):
                continue
            batch = yield from read_batch(index, stream, sequence)
            last_sequence, start_hash = batch.signature.sequence, chain_start(stream)
            if batch.first_sequence > 1:
                start_hash = (yield from read_batch(index, stream, batch.first_sequence - 1)).signature.chain_hash
            if excerpt := _build_excerpt(state, batch, start_hash):
                excerpts.append(excerpt)
    grant = sync_pb2.SignedGrant(
        batches=[batch for batch, _ in excerpts], start_hashes=[start_hash for _, start_hash in excerpts]
    )
    while _is_too_large(grant):
        del grant.batches[0], grant.start_hashes[0]
    return grant


def _build_excerpt(
    state: FederationState, batch: event_pb2.EventBatch, start_hash: bytes
) -> tuple[event_pb2.EventBatch, bytes] | None:
    """Returns a batch's excerpt and the chain hash before it, or None if the batch has no membership event."""
    events = batch.events[:]
    writes = state.decoder.decode_batch(stream_from_message(batch.stream), batch, events)
    is_kept = [write is not None and write.aspect in _MEMBERSHIP_ASPECTS for write in writes]
    if not any(is_kept):
        return None
    start = is_kept.index(True)
    excerpt = event_pb2.EventBatch(
        stream=batch.stream,
        first_sequence=batch.first_sequence + start,
        events=[event if kept else build_placeholder(event) for event, kept in zip(events, is_kept, strict=True)][
            start:
        ],
        signature=batch.signature,
    )
    return excerpt, extend_chain(start_hash, events[:start])


def verify_grant(state: FederationState, own_domain: str, signed_grant: sync_pb2.SignedGrant) -> Grant:
    """Verifies that this controller issued the membership grant to a child of `own_domain`. Raises `GrantRejected`."""
    if _is_too_large(signed_grant):
        raise GrantRejected(
            f"the membership grant exceeds {MAX_GRANT_BATCHES} event batches or {MAX_GRANT_BYTES} bytes"
        )
    if any(batch.stream.controller != state.controller for batch in signed_grant.batches):
        raise _not_a_child_error(state, own_domain)
    try:
        writes = list(_verify_and_decode_batches(state, own_domain, signed_grant))
    except InvalidWrite as error:
        raise GrantRejected("the membership grant is malformed") from error
    keys = [write for write in writes if write.aspect == KEY_GRANT]
    # A declaration can follow the join, if it was repeated after an earlier restore.
    writes = [write for write in writes if write.aspect != AUTHORITY or write.body().controller]
    records = [write.body() for write in writes if write.aspect == AUTHORITY]
    # The excerpts of a replaced child need not go back to its join.
    record = records[-1] if records else keys and state.authority.get_record(keys[-1].body().domain)
    if not (keys and record and (record.parent, record.controller) == (own_domain, keys[-1].body().controller)):
        raise _not_a_child_error(state, own_domain)
    revocations = (write.body() for write in writes if write.aspect == STREAM_REVOKED)
    revoked_incarnation = max(
        (revocation.incarnation for revocation in revocations if not revocation.positions_only), default=""
    )
    newest_writes = {
        Key(record.domain, write.subject, write.aspect): write
        for write in writes
        if write.aspect in _MEMBERSHIP_ASPECTS
    }
    first = writes[0]
    return Grant(
        key=keys[-1].body(),
        key_hlc=keys[-1].hlc,
        parent=own_domain,
        signed=signed_grant,
        decisions=[MembershipDecision(*item) for item in newest_writes.items()],
        creates_domain=first.aspect == AUTHORITY and not first.term and bool(first.body().controller),
        revoked_incarnation=revoked_incarnation,
    )


def _not_a_child_error(state: FederationState, own_domain: str) -> GrantRejected:
    return GrantRejected(
        f"the membership grant does not declare a child of {own_domain}. If an upstream controller has registered "
        f"the child, and {state.controller} still lacks it after recovery mode has ended, the child must join with "
        "a new token"
    )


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
    if not _find_lost_incarnations(state, grant):
        return f"{state.controller} already has this grant"
    return ""


def lost_incarnation(state: FederationState, grant: Grant) -> str:
    """Returns this controller's latest incarnation with events that are in the grant but not in the log, or "".

    The controller must start a later incarnation before it can `admit` the grant.
    """
    return max(_find_lost_incarnations(state, grant), default="")


def admit(proposal: Proposal, grant: Grant) -> None:
    """Readmits a child by restoring the events of its verified grant. Raises `GrantRejected` on failure."""
    state = proposal.state
    if reason := find_grant_blocker(state, grant):
        raise GrantRejected(f"{grant.controller} cannot be admitted: {reason}")
    if _can_append(state, grant):
        for batch in grant.signed.batches:
            if proposal.receive(grant.controller, batch) not in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE):
                raise GrantRejected(f"the grant of {grant.controller} conflicts with the local event log")
    else:
        for decision in _find_lost_decisions(state, grant):
            reinstate(proposal, decision)
    proposal.close()


def _can_append(state: FederationState, grant: Grant) -> bool:
    """Returns whether the grant has the domain's whole history, and the log has no other beginning for it."""
    is_declared_again = grant.domain in state.authority.records and not _has_first_stream(state, grant)
    return grant.creates_domain and not grant.signed.start_hashes and not is_declared_again


def _find_lost_decisions(state: FederationState, grant: Grant) -> list[MembershipDecision]:
    has_join = state.authority.has_controller(grant.domain)

    def is_in_log(write: Write) -> bool:
        # Without the join, the stream can only be this long if an undetected rollback has forked it.
        return has_join and state.received(StreamId(grant.domain, write.origin, Lane.CONTROL)) >= write.sequence

    return [
        decision
        for decision in grant.decisions
        if not is_in_log(decision.write) and is_lost(state, grant.parent, decision)
    ]


def _find_lost_incarnations(state: FederationState, grant: Grant) -> list[str]:
    if _can_append(state, grant):
        return [batch.stream.incarnation for batch in grant.signed.batches if not _is_in_log(state, batch)]
    return [write.origin.incarnation for _, write in _find_lost_decisions(state, grant)]


def _is_too_large(grant: sync_pb2.SignedGrant) -> bool:
    return len(grant.batches) > MAX_GRANT_BATCHES or grant.ByteSize() > MAX_GRANT_BYTES


def _verify_and_decode_batches(state: FederationState, own_domain: str, grant: sync_pb2.SignedGrant) -> Iterator[Write]:
    """Verifies and decodes gapless prefixes, or excerpts, of this controller's control streams in one domain."""
    batches, start_hashes = grant.batches, grant.start_hashes
    if start_hashes and list(map(len, start_hashes)) != [DIGEST_BYTES] * len(batches):
        raise InvalidWrite("each excerpt needs one chain hash")
    heads: dict[StreamId, StreamHead] = {}
    for index, batch in enumerate(batches):
        stream = stream_from_message(batch.stream)
        validate_batch(stream, batch)
        head = heads.get(stream) or StreamHead(0, chain_start(stream))
        if start_hashes:
            is_in_order = batch.first_sequence > head.received
            chain_hash = hash_excerpt(start_hashes[index], batch.events)
        else:
            is_in_order = batch.first_sequence == head.received + 1
            chain_hash = extend_chain(head.chain_hash, batch.events)
        last_sequence = batch.signature.sequence
        if (
            (stream.domain, stream.lane) != (batches[0].stream.domain, Lane.CONTROL)
            or not is_in_order
            or not state.keys.is_signature_valid(stream, batch.signature)
            or chain_hash != batch.signature.chain_hash
            or state.keys.check_entitlement(stream, own_domain, last_sequence, batch.signature.key_id, state.authority)
            or state.keys.is_revoked(state.controller, own_domain, batch.signature.key_id, state.authority)
        ):
            raise GrantRejected(
                f"the grant is not signed by a valid key of {state.controller}. If that key is revoked, or is still "
                "unknown after recovery mode has ended, the child must join with a new token"
            )
        heads[stream] = StreamHead(last_sequence, chain_hash)
        # Decoding is the expensive step, and the caller is not authenticated, so it comes last.
        yield from filter(None, state.decoder.decode_batch(stream, batch, batch.events[:]))


def _is_in_log(state: FederationState, batch: event_pb2.EventBatch) -> bool:
    return state.received(stream_from_message(batch.stream)) >= batch.signature.sequence


def _has_first_stream(state: FederationState, grant: Grant) -> bool:
    return bool(state.received(stream_from_message(grant.signed.batches[0].stream)))


def _is_name_reused(state: FederationState, grant: Grant) -> bool:
    """Returns whether the log has given the grant's domain or controller ID to someone else."""
    record = state.authority.records.get(grant.domain)
    if serves_other_domain(state, grant.controller, grant.domain):
        return True
    if record is None:
        return False
    if record.parent != grant.parent or record.controller not in ("", grant.controller):
        return True
    if not record.controller:
        # After a restore, `apply` declares a lost domain again, and it then awaits the same controller.
        return grant.creates_domain and not record.awaits_controller
    if state.keys.has_key(grant.controller, grant.key.key_id):
        return False
    if grant.creates_domain:
        return not _has_first_stream(state, grant)
    granted_keys = state.siblings(Key(grant.domain, f"controllers/{grant.controller}", KEY_GRANT))
    return any(write.hlc > grant.key_hlc for write in granted_keys)
