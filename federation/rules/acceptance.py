"""Decides whether a received run may take effect.

The decision depends on positions in the log, never on the time of arrival. A run takes effect when three things are in
effect here: the key that signed it, the grant of its writer, and the terms that it names. Until then it is PENDING. It
is QUARANTINED if no fact that is still on its way to everyone can make it valid. In both cases it is kept without
effect and checked again whenever control facts change. So the result depends on the facts, not on their order.
"""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.aspects import (
    ADMISSION,
    AUTHORITY,
    CERTIFICATE_AUTHORITY,
    DECLARED,
    GENESIS,
    KEY_GRANT,
    KEY_SUCCESSION,
    ROOT_SUCCESSION,
    RUN_DECISION,
)
from federation.events.chain import key_id_of, seal_message
from federation.events.codec import Write
from federation.events.identifiers import LANES, Lane, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.key_proofs import KeyName, KeyProof, find_proof
from federation.rules.keys import KEY_NOT_VALID, KEY_UNKNOWN, KeyRing, ends_of
from federation.rules.root_succession import ROOT_UNKNOWN
from souverix.internal.v1 import aspect_pb2, event_pb2, facts_pb2
from souverix.v1 import authority_pb2, controller_pb2, signing_key_pb2

#: Facts that only a controller above the domain may write. The exception is the root's own certificate authority, which
#: the root's controller writes.
GRANTING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.writer)

#: The granting aspects that are about a controller. The writer must be above that controller.
BATCH_DECISION_ASPECTS = frozenset(
    aspect
    for aspect in DECLARED
    if aspect.options.core.writer == aspect_pb2.WRITER_ABOVE_CONTROLLER
)


#: Reasons for which a run is pending. For every other reason, it is quarantined.
PENDING_REASONS = frozenset(
    {
        KEY_UNKNOWN,
        ROOT_UNKNOWN,
        "DOMAIN_UNKNOWN",
        "TERM_UNKNOWN",
        KEY_NOT_VALID,
        "DECISION_AHEAD",
    }
)


def adopt_genesis(
    write: Write | None, stream: StreamId, keys: KeyRing, table: AuthorityTable
) -> bool:
    """Puts the root's key and authority record in force. Returns whether `write` is the valid genesis."""
    if write is None or write.aspect != GENESIS or write.sequence != 1:
        return False
    genesis: facts_pb2.Genesis = write.body()
    if genesis.domain != stream.domain or genesis.key.controller != stream.origin.controller:
        return False
    if not keys.roots.is_genesis_valid(genesis):
        return False
    keys.roots.adopt(genesis)
    keys.put(genesis.key)
    table.put(genesis.authority)
    return True


def check_run(
    stream: StreamId,
    seal: event_pb2.Seal,
    first: Write | None,
    first_sequence: int,
    keys: KeyRing,
    table: AuthorityTable,
    *,
    verified: bool,
) -> str:
    """Returns why a run may not take effect, by its key and its writer's grant, or an empty string if it may.

    `first` is its first event that is not in effect yet, with number `first_sequence`. `verified` says that the seal
    was verified before.
    """
    controller = stream.origin.controller
    if not keys.knows(controller, seal.key_id):
        adopt_genesis(first, stream, keys, table)
        if not keys.knows(controller, seal.key_id):
            begins = first is not None and first.aspect == GENESIS
            return ROOT_UNKNOWN if begins else KEY_UNKNOWN
    if not verified and not keys.is_seal_valid(stream, seal):
        return "SEAL_INVALID"
    domain = stream.domain
    if table.path_of(domain) is None:
        parent = _parent_of_new(stream, first)
        if not parent or not _is_within_any(
            table, parent, keys.domains_of_key(controller, seal.key_id)
        ):
            return "DOMAIN_UNKNOWN"
        domain = parent
    return keys.check_entitlement(stream, domain, first_sequence, seal.sequence, seal.key_id, table)


def restating_key(
    stream: StreamId,
    seal: event_pb2.Seal,
    writes: Iterable[Write | None],
    keys: KeyRing,
    table: AuthorityTable,
) -> str:
    """Returns the known key on whose authority the first of `writes` takes effect, although the seal's key is unknown.

    The writes must begin with restated successions that lead from that key to the seal's, and that key must still be
    valid here. So a replaced key cannot name a second successor. Otherwise returns an empty string.
    """
    restated = []
    for write in writes:
        if write is None or write.aspect != KEY_SUCCESSION or not write.body().restated:
            break
        restated.append(write)
    controller, domain = stream.origin.controller, stream.domain
    proof = find_proof(
        KeyName(controller, domain, seal.key_id),
        [write.body().endorsement for write in reversed(restated)],
        lambda key: keys.knows(controller, key.key_id),
    )
    if proof is None or not proof.endorsements:
        return ""
    if any((link.controller, link.domain) != (controller, domain) for link in proof.endorsements):
        return ""  # A key also endorses the keys that it grants to other controllers.
    anchor, sequence = proof.anchor.key_id, restated[0].sequence
    if keys.check_entitlement(stream, domain, sequence, sequence, anchor, table):
        return ""
    proven = proof.verify(keys.verifier, keys.public_key(controller, anchor) or b"")
    message = seal_message(stream, seal.sequence, seal.chain_hash)
    return anchor if proven and keys.verifier.verify(proven, message, seal.signature) else ""


def _parent_of_new(stream: StreamId, first: Write | None) -> str:
    """Returns the parent in the authority record that begins a new domain's control stream, or ""."""
    if stream.lane is not Lane.CONTROL or first is None or first.aspect != AUTHORITY:
        return ""
    record: authority_pb2.AuthorityRecord = first.body()
    return record.parent if record.domain == stream.domain else ""


def check_event(
    stream: StreamId, write: Write, seal: event_pb2.Seal, keys: KeyRing, table: AuthorityTable
) -> str:
    """Returns why an event of a valid run may not take effect, or an empty string if it may.

    Checks its term, and whether its writer may state this kind of fact. `seal` is the seal of the run.
    """
    reason = ""
    if write.aspect in GRANTING_ASPECTS:
        reason = check_decision(stream, write, keys, table)
    elif write.aspect == ADMISSION:
        reason = _check_timestamp_cap(stream, write.body(), keys, table)
    elif write.aspect == KEY_SUCCESSION:
        reason = _check_succession(stream, write, seal, keys)
    elif write.aspect == ROOT_SUCCESSION:
        reason = _check_root_succession(stream, write.body(), keys, table)
    if not reason and not table.is_known(stream.domain, write.term):
        return "TERM_UNKNOWN"
    return reason


def check_decision(stream: StreamId, write: Write, keys: KeyRing, table: AuthorityTable) -> str:
    """Returns why the writer of a fact of `GRANTING_ASPECTS` may not state it, or an empty string if it may."""
    author = stream.origin.controller
    if stream.domain in keys.domains_of(author) and not _is_root_authority(stream, write, table):
        return "SELF_GRANT"
    body = write.body()
    if body.domain != stream.domain:
        return "WRONG_DOMAIN"
    if write.aspect == AUTHORITY:
        known = table.record_of(stream.domain)
        if known is not None and known.parent != body.parent:
            return "PARENT_CHANGED"
    elif write.aspect == KEY_GRANT:
        # A key in an ancestor's name would let the author forge that ancestor's events and cap their timestamps.
        ancestors = (table.path_of(stream.domain) or ())[:-1]
        if not keys.domains_of(body.controller).isdisjoint(ancestors):
            return "NOT_ABOVE_ORIGIN"
    elif write.aspect in BATCH_DECISION_ASPECTS:
        if not _is_above(author, body.controller, stream.domain, keys, table):
            return "NOT_ABOVE_ORIGIN"
        if write.aspect == RUN_DECISION and not _is_decision(body):
            return "DECISION_INVALID"
    return ""


def _is_root_authority(stream: StreamId, write: Write, table: AuthorityTable) -> bool:
    """Tells whether the root's controller names its own certificate authority, because no other could."""
    return write.aspect == CERTIFICATE_AUTHORITY and table.path_of(stream.domain) == (
        stream.domain,
    )


def _is_above(
    author: str, controller: str, domain: str, keys: KeyRing, table: AuthorityTable
) -> bool:
    """Tells whether `author` is above `controller` in a domain: no grant to `controller` is as high or higher. Grants
    above a domain are known here before anything that is written below them.
    """
    below = keys.domains_of(controller)
    return any(
        table.is_within(domain, above) and not any(table.is_within(above, d) for d in below)
        for above in keys.domains_of(author)
    )


def _is_decision(body: facts_pb2.UnappliedBatchDecision) -> bool:
    return (
        body.lane in LANES
        and body.decision
        in (controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD)
        and 0 < body.first_sequence <= body.last_sequence
    )


def _check_succession(stream: StreamId, write: Write, seal: event_pb2.Seal, keys: KeyRing) -> str:
    """Only the controller itself may name its next key. It must also name the last event signed with the old key."""
    body: facts_pb2.KeySuccession = write.body()
    end = ends_of(body.controller, body.ends).get(stream)
    is_valid = (
        StreamId(body.domain, stream.origin, stream.lane) == stream
        and (body.controller, body.incarnation) == stream.origin
        and body.old_key_id != body.key_id == key_id_of(body.public_key)
    )
    if not is_valid or end is None:
        return "SUCCESSION_INVALID"
    if body.restated:
        old_key = keys.public_key(body.controller, body.old_key_id)
        if old_key is None:
            return KEY_UNKNOWN
        proof = KeyProof(KeyName(body.controller, body.domain, body.old_key_id), [body.endorsement])
        is_valid = (
            write.sequence <= end.last_sequence <= seal.sequence
            and proof.verify(keys.verifier, old_key) == body.public_key
        )
    else:
        is_valid = (
            body.old_key_id == seal.key_id and end.last_sequence == write.sequence == seal.sequence
        )
    return "" if is_valid else "SUCCESSION_INVALID"


def _check_root_succession(
    stream: StreamId, body: signing_key_pb2.RootSuccession, keys: KeyRing, table: AuthorityTable
) -> str:
    """Any writer may state a change of the root key in the root domain, because both roots sign it."""
    if table.path_of(stream.domain) != (stream.domain,):
        return "WRONG_DOMAIN"
    rejection = keys.roots.rejection_reason(body)
    return rejection.value if rejection is not None else ""


def _check_timestamp_cap(
    stream: StreamId, record: facts_pb2.Admission, keys: KeyRing, table: AuthorityTable
) -> str:
    """Only the origin and controllers above it may cap its timestamps: others could win every conflict."""
    if record.lane not in LANES:
        return "LANE_UNKNOWN"
    if record.controller == stream.origin.controller:
        return ""
    above = keys.domains_of(stream.origin.controller)
    below = keys.domains_of(record.controller)
    if not below:
        return "KEY_UNKNOWN"
    if not any(_is_within_any(table, domain, above - {domain}) for domain in below):
        return "NOT_ABOVE_ORIGIN"
    return ""


def _is_within_any(table: AuthorityTable, domain: str, ancestors: Iterable[str]) -> bool:
    return any(table.is_within(domain, ancestor) for ancestor in ancestors)
