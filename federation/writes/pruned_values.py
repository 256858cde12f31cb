"""Recovers values that a revocation or fork repair has made current again, but that a controller has already pruned.

For example, a disconnected zone replaces a node's tags, and later prunes the old value. Its parent never received the
new value, so revoking the zone voids it. The parent now has the old tags, while the zone has none. Retention periods
differ between controllers, so the revoking controller cannot rule this out. A fork repair has the same effect if it
drops the new value, and the writer can no longer reappend it.

1. The zone notices that a void event refers to a write that it lacks (`VoidedEvents.missing_predecessors`), and
   publishes a `PrunedValueRequest`.
2. A controller that still has the write appends a copy, with the original timestamp, term and principal. The copy
   supersedes the original, so all controllers end up with the same writes.

A copy would survive the revocation of the original's writer. To keep a compromised controller from having its writes
copied, a controller copies another's writes only if it received them before a revocation, and ignores revoked
requesters. After a fork repair, the writer itself makes the copy, which its revocation would void like the original.
"""

import hashlib
from collections.abc import Iterator

from federation.events.aliases import resolve_alias, supersedes
from federation.events.aspects import PRUNED_VALUE_REQUEST, STREAM_REVOKED
from federation.events.causality import covers, join
from federation.events.chain import PRUNABLE_LANES
from federation.events.codec import ASPECTS, Write, context_from_messages, dot_to_message
from federation.events.identifiers import Dot, Identity, Key, Origin, StreamId
from federation.events.incarnations import get_generation
from federation.events.merge import context_after
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2

_REQUESTS = "pruned-values"


def iter_candidate_keys(state: FederationState) -> Iterator[Key]:
    """Yields the keys for which a write may be due: the keys with missing values, and the keys of all requests."""
    yield from state.voided.missing_predecessors
    for domain, subject in state.iter_subjects_in_all_domains(_REQUESTS):
        yield Key(domain, subject, PRUNED_VALUE_REQUEST)


def is_due(state: FederationState, identity: Identity, key: Key) -> bool:
    """Returns whether `write_due` has anything to write for a candidate key."""
    return _build_request(state, identity, key) is not None or bool(_find_requested(state, identity, key))


def write_due(proposal: Proposal, key: Key) -> None:
    """Requests the missing values of `key`, or answers the request that it holds. Raises `SigningKeyNotActive`."""
    state, identity = proposal.state, proposal.identity
    if (request := _build_request(state, identity, key)) is not None:
        principal = f"controller:{identity.controller}"
        proposal.write(*_get_request_key(identity, key), request, principal=principal)
    for write in _find_requested(state, identity, key):
        # Several controllers can request the same write.
        if write in proposal.siblings(Key(key.domain, write.subject, write.aspect)):
            _write_copy(proposal, key.domain, write)


def _get_request_key(identity: Identity, key: Key) -> Key[event_pb2.PrunedValueRequest]:
    name = "\0".join((*identity.origin, key.subject, key.aspect))
    digest = hashlib.sha256(name.encode()).hexdigest()[:32]
    return Key(key.domain, f"{_REQUESTS}/{digest}", PRUNED_VALUE_REQUEST)


def _can_write(state: FederationState, identity: Identity, key: Key) -> bool:
    return state.authority.is_within(key.domain, identity.domain)


def _build_request(state: FederationState, identity: Identity, key: Key) -> event_pb2.PrunedValueRequest | None:
    """Returns the request for a key's missing values, or None if there are none or they have been requested."""
    known, missing = context_after(state.siblings(key)), []
    for cited, sequence in state.voided.missing_predecessors.get(key, ()):
        # If a forged claim covers the missing write, only its alias shows that it is missing.
        origin = resolve_alias(cited)
        stream_state = state.streams.get(StreamId(key.domain, origin, key.aspect.lane))
        # A claim on this controller's future is forged, and each request would extend the range that it covers.
        if stream_state is None or (origin == identity.origin and sequence > stream_state.received):
            continue
        dot = Dot(origin, min(sequence, stream_state.applied))
        if dot.sequence and not covers(known, Dot(cited, dot.sequence)):
            missing.append(dot)
    wanted = list(map(dot_to_message, join(((), dot) for dot in missing)))
    request_key = _get_request_key(identity, key)
    if not (wanted and _can_write(state, identity, request_key)):
        return None
    if any(list(write.body().wanted) == wanted for write in state.siblings(request_key)):
        return None
    return event_pb2.PrunedValueRequest(
        subject=key.subject, aspect=key.aspect, wanted=wanted, known=map(dot_to_message, known)
    )


def _find_requested(state: FederationState, identity: Identity, request_key: Key) -> list[Write]:
    """Returns the current writes that this controller must copy for a request."""
    record = state.winner(request_key) if request_key.aspect == PRUNED_VALUE_REQUEST else None
    if record is None:
        return []
    request, (requester, incarnation) = record.body_as(PRUNED_VALUE_REQUEST), record.origin
    aspect, domain = ASPECTS.get(request.aspect), request_key.domain
    is_revoked = incarnation <= state.validity.restrictions.revoked_incarnation(requester)
    if is_revoked or aspect is None or aspect.lane not in PRUNABLE_LANES:
        return []
    key = Key(domain, request.subject, aspect)
    wanted, known = context_from_messages(request.wanted), context_from_messages(request.known)
    return [
        write
        for write in state.siblings(key)
        if covers(wanted, write.dot)
        and not supersedes(known, write)
        and (
            _is_earlier_incarnation(write.origin, identity)
            or _get_offset(state, domain, write) <= _find_last_revocation(state, domain)
        )
        and _can_write(state, identity, key)
    ]


def _is_earlier_incarnation(origin: Origin, identity: Identity) -> bool:
    """Returns whether `origin` is this controller before a rollback, in the same key generation.

    A copy belongs to the current incarnation, so no request can have it copied again.
    """
    return (
        origin.controller == identity.controller
        and get_generation(identity.incarnation) <= origin.incarnation < identity.incarnation
    )


def _find_last_revocation(state: FederationState, domain: str) -> int:
    """Returns the log offset of the last revocation of a controller that can write to `domain`, or -1."""
    keys = (
        Key(state.authority.find_domain_served_by(controller) or "", f"controllers/{controller}", STREAM_REVOKED)
        for controller in state.authority.controllers_on_path(domain)
    )
    return max((_get_offset(state, key.domain, write) for key in keys for write in state.siblings(key)), default=-1)


def _get_offset(state: FederationState, domain: str, write: Write) -> int:
    stream = StreamId(domain, write.origin, write.aspect.lane)
    return state.streams[stream].index.require_offset(write.sequence)


def _write_copy(proposal: Proposal, domain: str, write: Write) -> None:
    """Appends a copy that supersedes `write`. The copy belongs to no request, and has no audit entry."""
    event = event_pb2.Event.FromString(write.raw)
    event.request_id, event.request_digest, event.audit_hlc = "", b"", 0
    if write.origin.controller not in event.recovered_from:
        event.recovered_from.append(write.origin.controller)
    copy = write._replace(
        context=context_after((write,)), request_id="", request_digest=b"", raw=event.SerializeToString()
    )
    stream = StreamId(domain, write.origin, write.aspect.lane)
    proposal.reappend(stream, copy, write.sequence, supersedes_reappended=False)
