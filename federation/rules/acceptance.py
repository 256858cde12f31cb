"""Decides whether a received batch of events can be applied.

A batch is applied once this controller has applied its prerequisites: the signing key, the writer's grant, and the
authority terms of any authority records and key grants in it. Until then the batch is PENDING. If no record that is
still replicating could make the batch valid, it is QUARANTINED. In both cases the batch is stored unapplied and
rechecked whenever control records change.

The checks use stream positions and never arrival times, so the result does not depend on the order of delivery.
"""

from collections.abc import Iterable

from federation.events.aspects import (
    AUTHORITY,
    BATCH_DECISION,
    CERTIFICATE_AUTHORITY,
    DECLARED,
    GENESIS,
    KEY_GRANT,
    KEY_RETIREMENT,
    ROOT_KEY_ROTATION,
    STREAM_REVOKED,
    TIMESTAMP_CAP,
)
from federation.events.chain import signature_message
from federation.events.codec import Write
from federation.events.identifiers import LANES, Lane, StreamId
from federation.events.incarnations import (
    FIRST_INCARNATION,
    get_generation,
    get_preceding_incarnation,
    is_valid_incarnation,
)
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KEY_NOT_VALID, KEY_UNKNOWN, KeyRing
from federation.rules.root_key_rotation import ROOT_UNKNOWN
from souverix.internal.v1 import aspect_pb2, event_pb2, records_pb2
from souverix.v1 import authority_pb2, controller_pb2, signing_key_pb2

#: Aspects that only an upstream controller may write in a domain. The exception is the root domain's CA, which the root
#: controller writes itself.
GRANTING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.writer)

#: The subset of `GRANTING_ASPECTS` that target a specific controller. The writer must be upstream of that controller.
BATCH_DECISION_ASPECTS = frozenset(
    aspect for aspect in DECLARED if aspect.options.core.writer == aspect_pb2.WRITER_ABOVE_CONTROLLER
)

#: Aspects that wait for their authority term. Other writes do not wait, because a restore or revocation may have
#: removed the term permanently. They rank lowest until it arrives (`AuthorityTable.rank_term`).
TERM_BOUND_ASPECTS = frozenset({AUTHORITY, KEY_GRANT})

#: The event cites an upstream event that has not arrived (see `federation.state.citations`).
CONTEXT_UNKNOWN = "CONTEXT_UNKNOWN"

#: The record raises a term or key generation so far that the numbers could run out.
COUNTER_TOO_HIGH = "COUNTER_TOO_HIGH"

#: Maximum increase of a term by one record. A transfer adds 1, but a restore can lose transfers.
MAX_TERM_STEP = 1 << 20

#: Reasons that leave a batch pending. Any other reason quarantines it.
PENDING_REASONS = frozenset(
    {KEY_UNKNOWN, ROOT_UNKNOWN, "DOMAIN_UNKNOWN", "TERM_UNKNOWN", KEY_NOT_VALID, "DECISION_AHEAD", CONTEXT_UNKNOWN}
)


def adopt_genesis(write: Write | None, stream: StreamId, keys: KeyRing, table: AuthorityTable) -> bool:
    """Installs the root domain's key and authority record if `write` is a valid genesis event.

    Returns whether they were installed.
    """
    genesis = read_valid_genesis(write, stream, keys)
    if genesis is None:
        return False
    keys.roots.adopt(genesis)
    keys.add_grant(genesis.key)
    if not genesis.key.replaced_key_ids or table.get_record(genesis.domain) is None:
        table.put(genesis.authority)
    return True


def is_genesis_batch(
    stream: StreamId, signature: event_pb2.BatchSignature, first_write: Write | None, keys: KeyRing
) -> bool:
    """Returns whether a batch starts with a valid genesis, and is signed with the key that this genesis grants."""
    genesis = read_valid_genesis(first_write, stream, keys)
    message = signature_message(stream, signature.sequence, signature.chain_hash)
    return (
        genesis is not None
        and genesis.key.key_id == signature.key_id
        and keys.verifier.verify(genesis.key.public_key, message, signature.value)
    )


def read_valid_genesis(write: Write | None, stream: StreamId, keys: KeyRing) -> records_pb2.Genesis | None:
    """Returns the genesis in `write` if the root key has signed it for this stream, or else None."""
    if write is None or write.aspect != GENESIS:
        return None
    genesis: records_pb2.Genesis = write.body()
    is_valid = (
        (genesis.domain, genesis.key.controller) == (stream.domain, stream.origin.controller)
        and get_generation(stream.origin.incarnation) == (genesis.key.first_incarnation or FIRST_INCARNATION)
        and (write.sequence == 1 or bool(genesis.key.replaced_key_ids))
        and keys.roots.is_genesis_valid(genesis)
    )
    return genesis if is_valid else None


def _is_root_replacement(stream: StreamId, write: Write | None, keys: KeyRing, table: AuthorityTable) -> bool:
    """Returns whether the root controller is revoking its earlier key generations (`writes.root_replacement`)."""
    if write is None or write.aspect != STREAM_REVOKED:
        return False
    body: records_pb2.StreamRevocation = write.body()
    author, generation = stream.origin.controller, get_generation(stream.origin.incarnation)
    return (
        (body.controller, body.domain, body.deferred_by) == (author, stream.domain, "")
        and generation in keys.list_generations(author)
        and body.incarnation == get_preceding_incarnation(generation)
        and any(
            table.get_path(domain) == (domain,) and body.positions_only == (domain != body.domain)
            for domain in keys.list_granted_domains(author)
        )
    )


def check_batch(
    stream: StreamId,
    signature: event_pb2.BatchSignature,
    first_write: Write | None,
    keys: KeyRing,
    table: AuthorityTable,
    *,
    verified: bool,
) -> str:
    """Checks that an event batch is signed with a key that is authorized for its stream.

    Returns a rejection reason, or an empty string if the batch is valid. `first_write` is the batch's first unapplied
    event. Set `verified` if the signature has already been checked.
    """
    controller = stream.origin.controller
    if not keys.has_key(controller, signature.key_id):
        adopt_genesis(first_write, stream, keys, table)
        if not keys.has_key(controller, signature.key_id):
            is_genesis = first_write is not None and first_write.aspect == GENESIS
            return ROOT_UNKNOWN if is_genesis else KEY_UNKNOWN
    if not verified and not keys.is_signature_valid(stream, signature):
        return "BATCH_SIGNATURE_INVALID"
    domain = stream.domain
    if table.get_path(domain) is None:
        parent = _get_declared_parent(stream, first_write)
        if _is_root_replacement(stream, first_write, keys, table):
            # These positions may be what makes the domain's declaration valid.
            parent = keys.find_domain(controller) or ""
        if not parent or not _is_within_any(table, parent, keys.find_domains_of_key(controller, signature.key_id)):
            return "DOMAIN_UNKNOWN"
        domain = parent
    return keys.check_entitlement(stream, domain, signature.sequence, signature.key_id, table)


def is_domain_pending(stream: StreamId, first_write: Write | None, table: AuthorityTable) -> bool:
    """Returns whether the stream's domain is not in the tree, and its next event does not declare it."""
    if first_write and first_write.aspect == STREAM_REVOKED and first_write.body().positions_only:
        return False
    return table.get_path(stream.domain) is None and not _get_declared_parent(stream, first_write)


def _get_declared_parent(stream: StreamId, first_write: Write | None) -> str:
    """Returns the parent domain if `first_write` is the authority record of the stream's domain, or an empty string."""
    if stream.lane is not Lane.CONTROL or first_write is None or first_write.aspect != AUTHORITY:
        return ""
    record: authority_pb2.AuthorityRecord = first_write.body()
    return record.parent if record.domain == stream.domain else ""


def check_event(
    stream: StreamId, write: Write, signature: event_pb2.BatchSignature, keys: KeyRing, table: AuthorityTable
) -> str:
    """Checks one event in a valid batch. Returns a rejection reason, or an empty string if the event can be applied.

    The writer must be permitted to write the aspect, and `TERM_BOUND_ASPECTS` need a known authority term. `signature`
    is the signature of the enclosing batch.
    """
    if _is_root_replacement(stream, write, keys, table):
        is_new_key = any(
            entitlement.first_incarnation > write.body().incarnation
            for entitlement in keys.entitlements(stream.origin.controller, signature.key_id)
        )
        return "" if is_new_key else KEY_NOT_VALID
    reason = ""
    if write.aspect in GRANTING_ASPECTS:
        reason = check_granting_write(stream, write, keys, table)
    elif write.aspect == TIMESTAMP_CAP:
        reason = _check_timestamp_cap(stream, write.body(), keys, table)
    elif write.aspect == KEY_RETIREMENT:
        reason = _check_key_retirement(stream, write.body(), signature, keys)
    elif write.aspect == ROOT_KEY_ROTATION:
        reason = _check_root_key_rotation(stream, write.body(), keys, table)
    if reason or table.is_term_known(stream.domain, write.term):
        return reason
    # Nobody can repeat a lost transfer in a retired domain.
    if write.aspect in TERM_BOUND_ASPECTS and stream.domain not in table.retired:
        return "TERM_UNKNOWN"
    return "DOMAIN_UNKNOWN" if table.get_path(stream.domain) is None else ""


def check_granting_write(stream: StreamId, write: Write, keys: KeyRing, table: AuthorityTable) -> str:
    """Checks that an event's writer is permitted to write it. Returns a rejection reason, or an empty string.

    Args:
        stream: The stream that contains the event.
        write: An event whose aspect is in `GRANTING_ASPECTS`.
        keys: The key grants, which determine the domains that each controller serves.
        table: The domain tree.
    """
    if _is_root_replacement(stream, write, keys, table):
        return ""
    author = stream.origin.controller
    if stream.domain in keys.list_granted_domains(author) and not _is_root_ca_write(stream, write, table):
        return "SELF_GRANT"
    body = write.body()
    if body.domain != stream.domain:
        return "WRONG_DOMAIN"
    if write.aspect == AUTHORITY:
        existing_record = table.get_record(stream.domain)
        if existing_record is not None and existing_record.parent != body.parent:
            return "PARENT_CHANGED"
    elif write.aspect == KEY_GRANT:
        # Granting a key under an ancestor's controller ID would let the author forge that ancestor's events.
        ancestors = (table.get_path(stream.domain) or ())[:-1]
        if not keys.list_granted_domains(body.controller).isdisjoint(ancestors):
            return "NOT_ABOVE_ORIGIN"
    elif write.aspect in BATCH_DECISION_ASPECTS:
        if not _is_upstream(author, body.controller, stream.domain, keys, table):
            return "NOT_ABOVE_ORIGIN"
        if write.aspect == BATCH_DECISION and not _is_valid_decision(body):
            return "DECISION_INVALID"
        if write.aspect == STREAM_REVOKED and (body.positions_only or not is_valid_incarnation(body.incarnation)):
            return "DECISION_INVALID"
    return COUNTER_TOO_HIGH if _is_fast_forward(write, keys, table) else ""


def _is_fast_forward(write: Write, keys: KeyRing, table: AuthorityTable) -> bool:
    """Returns whether a record skips more terms or key generations than a restore could have lost."""
    body = write.body()
    if write.aspect == AUTHORITY:
        return bool(body.term > table.highest_terms.get(body.domain, 0) + MAX_TERM_STEP)
    if write.aspect == KEY_GRANT and is_valid_incarnation(body.first_incarnation):
        return not keys.is_generation_plausible(body.controller, body.first_incarnation)
    if write.aspect == STREAM_REVOKED:
        return not keys.is_generation_plausible(body.controller, body.incarnation)
    return False


def _is_root_ca_write(stream: StreamId, write: Write, table: AuthorityTable) -> bool:
    """Returns whether the write sets the root domain's CA, for which there is no upstream controller."""
    return write.aspect == CERTIFICATE_AUTHORITY and table.get_path(stream.domain) == (stream.domain,)


def _is_upstream(author: str, controller: str, domain: str, keys: KeyRing, table: AuthorityTable) -> bool:
    """Returns whether `author` is strictly upstream of `controller` on the path to `domain`.

    This is false if `controller` has a key grant in the author's domain or one of its ancestors. Such grants always
    arrive before any event from a descendant domain, so the result does not depend on delivery order.
    """
    controller_domains = keys.list_granted_domains(controller)
    return any(
        table.is_within(domain, author_domain)
        and not any(table.is_within(author_domain, controller_domain) for controller_domain in controller_domains)
        for author_domain in keys.list_granted_domains(author)
    )


def _is_valid_decision(body: records_pb2.UnappliedBatchDecision) -> bool:
    return (
        body.lane in LANES
        and body.decision in (controller_pb2.BATCH_DECISION_ACCEPT, controller_pb2.BATCH_DECISION_DISCARD)
        and 0 < body.first_sequence <= body.last_sequence
    )


def _check_key_retirement(
    stream: StreamId, body: records_pb2.KeyRetirement, signature: event_pb2.BatchSignature, keys: KeyRing
) -> str:
    """Checks that a key is retired by its own controller, with a key that replaces it. Returns a reason if not."""
    is_valid = (body.controller, body.domain) == (stream.origin.controller, stream.domain) and len(
        body.stream_digests
    ) == len(body.last_sequences)
    if not is_valid:
        return "KEY_RETIREMENT_INVALID"
    # A grant that permits the retirement may still be replicating.
    replaced = keys.find_replaced_keys(body.controller, body.domain, signature.key_id)
    return "" if body.key_id in replaced else KEY_NOT_VALID


def _check_root_key_rotation(
    stream: StreamId, body: signing_key_pb2.RootKeyRotation, keys: KeyRing, table: AuthorityTable
) -> str:
    """Checks a root key rotation. Any writer may publish it in the root domain, because both root keys sign it."""
    if table.get_path(stream.domain) != (stream.domain,):
        return "WRONG_DOMAIN"
    rejection = keys.roots.rejection_reason(body)
    return rejection.value if rejection is not None else ""


def _check_timestamp_cap(
    stream: StreamId, record: records_pb2.TimestampCap, keys: KeyRing, table: AuthorityTable
) -> str:
    """Checks a timestamp cap. Returns a rejection reason, or an empty string if it is valid.

    Only the origin and its upstream controllers may cap the origin's timestamps. Otherwise, any controller could use
    caps to win every conflict.
    """
    if record.lane not in LANES:
        return "LANE_UNKNOWN"
    if record.controller == stream.origin.controller:
        return ""
    author_domains = keys.list_granted_domains(stream.origin.controller)
    capped_domains = keys.list_granted_domains(record.controller)
    if not capped_domains:
        return "KEY_UNKNOWN"
    if not any(_is_within_any(table, domain, author_domains - {domain}) for domain in capped_domains):
        return "NOT_ABOVE_ORIGIN"
    return ""


def _is_within_any(table: AuthorityTable, domain: str, ancestors: Iterable[str]) -> bool:
    return any(table.is_within(domain, ancestor) for ancestor in ancestors)
