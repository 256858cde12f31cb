"""Decides what happens to a run received from a peer.

The run is taken, ignored as a repeat, rejected because of a gap, or refused and kept as evidence.
`federation.writes.proposal` records the result. `federation.state.progress` decides when the events take effect.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from federation.errors import InvalidWrite
from federation.events.codec import Write
from federation.events.identifiers import Origin, StreamId
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED
from federation.state.state import FederationState
from federation.writes.run_verification import RunVerification, verify_run
from souverix.internal.v1 import event_pb2

#: Quarantine reason: a peer sent events of the receiver's current incarnation that the receiver does not know.
OWN_STREAM_AHEAD = "OWN_STREAM_AHEAD"

#: Quarantine reason: the events do not follow those held here. The history differs, or bytes were changed.
CHAIN_MISMATCH = "CHAIN_MISMATCH"

#: Quarantine reason: the run lacks old events, and its sender may not remove them: it is neither above the receiver nor
#: in charge of the domain.
EVENTS_REMOVED = "EVENTS_REMOVED"

#: Largest run a peer may send, in bytes. Senders limit runs to half of it. A larger run would not fit into a commit
#: with others.
MAX_RUN_BYTES = 512 * 1024

#: Bytes of one stream that are held without effect: some ten thousand events. The sender keeps the rest.
MAX_HELD_BYTES = 8 * 1024 * 1024

#: Largest number of streams held without effect. Above it, each known writer has room for one, because a peer can
#: invent any number of names.
MAX_HELD_STREAMS = 1_024


class Receipt(enum.Enum):
    """What happened to a received run."""

    TAKEN = "TAKEN"
    #: All its events were here already.
    REPEATED = "REPEATED"
    #: Events before it are missing; nothing was taken.
    GAP = "GAP"
    #: Refused and kept as evidence, without effect.
    QUARANTINED = "QUARANTINED"
    #: The limit of events held without effect is reached; nothing was taken.
    NO_SPACE = "NO_SPACE"
    #: The receiver's own events came back before the grant of their key; nothing was taken.
    KEY_AWAITED = "KEY_AWAITED"
    #: Its domain has lost a name (see `federation.sync.name_claims`); nothing was taken, and nothing may be
    #: acknowledged.
    DECLINED = "DECLINED"


class Head(NamedTuple):
    """The position of a stream: number and chain hash of its last event here."""

    received: int
    chain_hash: bytes


class RunDecision(NamedTuple):
    """The decision on one run."""

    receipt: Receipt
    #: The run. If it is taken, only the part that was not here yet.
    run: event_pb2.Run
    #: Why it is quarantined.
    reason: str = ""
    writes: Sequence[Write | None] = ()
    #: True if the seal was made with a known key.
    verified: bool = False


def check_received_run(
    peer: str,
    writer: Origin,
    stream: StreamId,
    run: event_pb2.Run,
    head: Head,
    state: FederationState,
    verification: RunVerification | None,
) -> RunDecision:
    """Checks event numbers, hash chain and seal of a run that the controller `peer` sent.

    `head` is the stream's position here. Streams that `writer` itself wrote are taken back only for earlier
    incarnations, and only if signed with a known key. `verification` is an earlier verification; it saves work if it
    still applies. Raises `InvalidWrite` if the run is malformed or too large.
    """
    check_shape(stream, run)
    if run.seal.sequence <= head.received:
        return _check_repeated(peer, stream, run, head, state)
    if run.first_sequence > head.received + 1:
        return RunDecision(Receipt.GAP, run)
    own = stream.origin.controller == writer.controller
    keys = state.keys
    if own and stream.origin.incarnation >= writer.incarnation:
        return _check_other_version(peer, stream, run, state, OWN_STREAM_AHEAD)
    run = beyond(run, head.received)
    if (
        verification is None
        or verification.run is not run
        or verification.follows != head.chain_hash
    ):
        verification = verify_run(stream, run, head.chain_hash, keys, state.decoder)
    if not verification.is_whole and not _may_remove(peer, stream, state):
        # Until the domain's place in the tree is known, nobody can say who is in charge of it.
        is_known = state.authority.path_of(stream.domain) is not None
        return RunDecision(Receipt.QUARANTINED if is_known else Receipt.GAP, run, EVENTS_REMOVED)
    if not verification.is_chain_valid:
        return _check_other_version(peer, stream, run, state, CHAIN_MISMATCH)
    verified = keys.knows(stream.origin.controller, run.seal.key_id)
    if verified and not verification.is_seal_valid and not keys.is_seal_valid(stream, run.seal):
        return RunDecision(Receipt.QUARANTINED, run, "SEAL_INVALID")
    if not verified and own:
        # The own events come back after the log was set back. The grant of their key is still on its way.
        return RunDecision(Receipt.KEY_AWAITED, run)
    if not verified and _is_beyond(peer, stream.origin.controller, writer, state):
        return RunDecision(Receipt.QUARANTINED, run, "KEY_UNKNOWN")
    if verification.writes is None:
        return RunDecision(Receipt.QUARANTINED, run, "UNDECODABLE")
    ended = _end_reason(stream, run, state)
    if ended:
        return RunDecision(Receipt.QUARANTINED, run, ended)
    if stream in state.blocked and state.streams[stream].waiting_bytes >= MAX_HELD_BYTES:
        return RunDecision(Receipt.NO_SPACE, run)
    if stream not in state.streams and not _has_room(stream, state, verified=verified):
        return RunDecision(Receipt.NO_SPACE, run)
    return RunDecision(Receipt.TAKEN, run, "", verification.writes, verified)


def _has_room(stream: StreamId, state: FederationState, *, verified: bool) -> bool:
    """Tells whether a new stream can be taken. A known writer is not kept out by what others have left waiting."""
    if len(state.blocked) < MAX_HELD_STREAMS:
        return True
    writer = stream.origin.controller
    return verified and all(each.origin.controller != writer for each in state.blocked)


def _check_repeated(
    peer: str, stream: StreamId, run: event_pb2.Run, head: Head, state: FederationState
) -> RunDecision:
    """Checks a run whose event numbers are already held. It can still be another version, newer than the one held."""
    is_last = run.seal.sequence == head.received
    if is_last and run.seal.chain_hash == head.chain_hash:
        return RunDecision(Receipt.REPEATED, run)
    if state.validity.truncations.follow(stream, peer):
        return RunDecision(Receipt.GAP, run)
    if (
        is_last
        and _check_other_version(peer, stream, run, state, CHAIN_MISMATCH).receipt is Receipt.GAP
    ):
        return RunDecision(Receipt.GAP, run)
    return RunDecision(Receipt.REPEATED, run)


def _check_other_version(
    peer: str, stream: StreamId, run: event_pb2.Run, state: FederationState, reason: str
) -> RunDecision:
    """Checks a run that does not follow the events held here.

    If the stream's writer signed it, a log was set back. The next comparison of positions will show that. The key may
    still be unknown if the run comes from the writer itself or from above.
    """
    keys, writer = state.keys, stream.origin.controller
    if keys.knows(writer, run.seal.key_id):
        is_genuine = keys.is_seal_valid(stream, run.seal)
    else:
        own, peer_domains = keys.domains_of(state.controller), keys.domains_of(peer)
        is_above = any(
            state.authority.is_within(domain, t)
            for domain in own - peer_domains
            for t in peer_domains
        )
        # A controller whose log was set back to the beginning does not know its own domain either.
        is_genuine = not own or is_above or writer in (state.controller, peer)
    if is_genuine and writer not in (state.controller, peer) and state.limit(stream) is not None:
        # Neither side may hold the version that the revocation names, so reconnecting could repeat forever.
        return RunDecision(Receipt.QUARANTINED, run, _end_reason(stream, run, state) or reason)
    return RunDecision(Receipt.GAP if is_genuine else Receipt.QUARANTINED, run, reason)


def _may_remove(peer: str, stream: StreamId, state: FederationState) -> bool:
    """Tells whether a peer may send a stream without its old events. Nothing but its word proves what is left.

    So the peer must have a say there anyway: it is above this controller, or serves the domain or one above it. A new
    controller, and one whose log was set back to the beginning, do not know yet who serves which domain.
    """
    own, peer_domains = state.keys.domains_of(state.controller), state.keys.domains_of(peer)
    return not own or any(
        state.authority.is_within(domain, above)
        for domain in (stream.domain, *(own - peer_domains))
        for above in peer_domains
    )


def _is_beyond(peer: str, controller: str, writer: Origin, state: FederationState) -> bool:
    """Tells whether a peer below this controller sends events of a writer that is not below that peer.

    The key for such a run must be known at receipt. Otherwise a forged run could be held here in place of the genuine
    one, which arrives by the direct way.
    """
    keys, is_within = state.keys, state.authority.is_within
    own, peer_domains = keys.domains_of(writer.controller), keys.domains_of(peer)
    served = keys.domains_of(controller)
    is_below = any(is_within(domain, above) for domain in peer_domains - own for above in own)
    return is_below and any(not any(is_within(d, t) for t in peer_domains) for d in served)


def _end_reason(stream: StreamId, run: event_pb2.Run, state: FederationState) -> str:
    """Returns why a run can never belong to its stream, and would block the genuine one, or an empty string."""
    limit = state.limit(stream)
    if limit is not None and run.first_sequence > limit.last:
        return limit.reason
    keys, table = state.keys, state.authority
    first, last, key_id = run.first_sequence, run.seal.sequence, run.seal.key_id
    controller = stream.origin.controller
    if not keys.is_bounded(controller) or not keys.knows(controller, key_id):
        return ""
    if table.path_of(stream.domain) is None:
        return ""
    why = keys.check_entitlement(stream, stream.domain, first, last, key_id, table)
    if why not in (KEY_SUPERSEDED, KEY_NOT_VALID):
        return ""
    decided = state.validity.bounds.decisions(stream)
    return "" if any(d.first <= first and last <= d.last for d in decided) else why


def check_shape(stream: StreamId, run: event_pb2.Run) -> None:
    """Raises `InvalidWrite` if a run is empty, does not end at its seal, or is too large."""
    if not run.events or run.first_sequence < 1:
        raise InvalidWrite(f"run of {stream} holds no events")
    if run.seal.sequence != run.first_sequence + len(run.events) - 1:
        raise InvalidWrite(f"run of {stream} does not end at its seal")
    if (size := sum(map(len, run.events[:]))) > MAX_RUN_BYTES:
        raise InvalidWrite(f"run of {stream} is {size} bytes; at most {MAX_RUN_BYTES} are allowed")


def beyond(run: event_pb2.Run, received: int) -> event_pb2.Run:
    """Returns the part of a run after the event `received`."""
    if run.first_sequence > received:
        return run
    return event_pb2.Run(
        stream=run.stream,
        first_sequence=received + 1,
        events=run.events[received + 1 - run.first_sequence :],
        seal=run.seal,
        removed_stamp=run.removed_stamp,
    )
