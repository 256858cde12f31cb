"""Detects domain and controller ID collisions in a peer's batches, and declines the later claim.

The claim that reaches the nearest common ancestor first wins. Timestamps are not used, because the writer controls
them. The check happens before a batch is stored, so each ID has only one meaning in a log. See
`federation.state.name_collisions` for the resulting records.
"""

from collections.abc import Iterator, Sequence

from federation.events.aspects import AUTHORITY, EXISTENCE, KEY_GRANT, NAME_COLLISION
from federation.events.chain import PRUNED_EVENT
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.events.merge import pick_winner
from federation.state.name_collisions import COLLECTION, collision_key, is_declined, list_unexpired
from federation.state.recovery import Action
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.batch_verification import BatchVerification, try_decode_batch
from federation.writes.proposal import Proposal
from federation.writes.receive import MAX_BATCH_BYTES, ReceiveResult, is_signed_by_revoked_key
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.typed_values import is_valid_id

#: Aspects that assign a controller to a domain.
_CLAIMING_ASPECTS = frozenset({AUTHORITY, KEY_GRANT})

#: Quarantine reason: the batch gives a domain that already has a controller the controller ID of another domain.
CONTROLLER_ID_IN_USE = "CONTROLLER_ID_IN_USE"


def receive_on_link(
    proposal: Proposal, scope: LinkScope, batch: event_pb2.EventBatch, verification: BatchVerification | None = None
) -> ReceiveResult:
    """Checks a batch from a session or bundle for ID collisions, then passes it to `Proposal.receive`.

    The batch is declined if its domain has lost a collision, if its IDs are invalid, or if the child is retired. A
    child's collapsed batches are also declined until this controller has recovered from a restore.

    Args:
        proposal: Receives the batch, or the record of a newly detected collision.
        scope: The link on which the batch arrived.
        batch: The received batch.
        verification: An earlier verification of the batch, which is reused if it still applies.
    """
    stream, state = stream_from_message(batch.stream), proposal.state
    if scope.is_retired or (stream not in state.streams and not _has_valid_ids(stream)):
        return ReceiveResult.DECLINED
    if batch.arrivals and (scope.peer_role is PeerRole.CHILD or batch.ByteSize() > MAX_BATCH_BYTES):
        # A compromised child could backdate its events to protect them from a revocation.
        batch.ClearField("arrivals")
    if _is_unverifiable_return(scope, stream, batch) or _may_be_dropped_version(scope, stream, batch):
        return ReceiveResult.KEY_AWAITED
    if stream in scope.postponed_streams or _must_await_recovery(proposal, scope, stream, batch):
        scope.postponed_streams.add(stream)
        return ReceiveResult.DECLINED
    peer_is_parent = scope.peer_role is PeerRole.PARENT
    if stream.domain == scope.child_domain or stream.domain in scope.ancestors:
        return proposal.receive(scope.peer, batch, verification, peer_is_parent=peer_is_parent)
    if _has_collision_record(proposal, scope, stream.domain):
        scope.declined_domains.add(stream.domain)
        return ReceiveResult.DECLINED
    claims = _extract_claims(state, stream, batch, verification)
    collision = _find_collision(proposal, scope, stream, claims)
    if collision is not None and collision.controller and _has_controller(state, stream.domain):
        # A collision record would let a stolen region disconnect its zones.
        proposal.store_evidence(scope.peer, batch, CONTROLLER_ID_IN_USE)
        return ReceiveResult.QUARANTINED
    if collision is not None and state.authority.get_path(scope.child_domain) and not proposal.signing_blocked:
        collision.time.FromMilliseconds(proposal.wall_ms)
        if not scope.is_foreign(stream.domain):
            collision.source = scope.peer
            collision.source_generation = max(state.keys.list_generations(scope.peer), default=FIRST_INCARNATION)
        scope.declined_domains.add(stream.domain)
        key = collision_key(scope.child_domain, f"domains/{stream.domain}")
        proposal.write(*key, collision, principal=f"controller:{state.controller}")
    if (
        collision is not None
        or stream.domain in scope.declined_domains
        or is_declined(state, scope.child_domain, stream.domain)
    ):
        return ReceiveResult.DECLINED
    if claims:
        # Apply these claims before checking those of any other peer.
        proposal.close()
    return proposal.receive(scope.peer, batch, verification, peer_is_parent=peer_is_parent)


def _must_await_recovery(proposal: Proposal, scope: LinkScope, stream: StreamId, batch: event_pb2.EventBatch) -> bool:
    """Returns whether a child is extending a downstream writer's stream with a collapsed batch during a recovery.

    The restore may have lost the writer's revocation. A collapsed batch could connect forged events to the chain hash
    of the genuine ones, which the parent would then never return.
    """
    return (
        scope.peer_role is PeerRole.CHILD
        # The receiver trims the events that it has, so the rest of the batch need not be collapsed.
        and batch.events[-1:] == [PRUNED_EVENT]
        and batch.signature.sequence > proposal.stream_head(stream).received
        and scope.is_from_downstream(stream)
        and proposal.recovery.forbids(Action.ACCEPT_PRUNED_HISTORY)
    )


def _is_unverifiable_return(scope: LinkScope, stream: StreamId, batch: event_pb2.EventBatch) -> bool:
    """Returns whether a child that has no key grant is returning an ancestor's events under an unknown key.

    A forged batch would take the place of the genuine events. `Proposal.receive` knows children only by their grants.
    """
    keys, writer = scope.state.keys, stream.origin.controller
    return (
        scope.peer_role is PeerRole.CHILD
        and not keys.list_granted_domains(scope.peer)
        and writer in scope.table.list_upstream_controllers(scope.own_controller)
        and not keys.has_key(writer, batch.signature.key_id)
    )


def _may_be_dropped_version(scope: LinkScope, stream: StreamId, batch: event_pb2.EventBatch) -> bool:
    """Returns whether a child is refilling a stream that was truncated for another peer, and whose writer is unknown.

    A truncation drops whole batches, so it can remove the genesis, and with it all key grants. Forks are compared only
    for known writers, so the child would bring the dropped version back after every truncation.
    """
    keys, writer = scope.state.keys, stream.origin.controller
    return (
        scope.peer_role is PeerRole.CHILD
        and any(truncation.peer != scope.peer for truncation in scope.state.validity.truncations.get(stream, ()))
        and not keys.list_granted_domains(writer)
        and not keys.has_key(writer, batch.signature.key_id)
    )


def _has_valid_ids(stream: StreamId) -> bool:
    """Returns whether the stream's IDs are valid. Very long IDs would overflow frames on every upstream link."""
    return is_valid_id(stream.domain) and is_valid_id(stream.origin.controller)


def _has_controller(state: FederationState, domain: str) -> bool:
    record = state.authority.get_record(domain)
    return record is not None and domain in state.keys.list_granted_domains(record.controller)


def _has_collision_record(proposal: Proposal, scope: LinkScope, domain: str) -> bool:
    records = proposal.siblings(collision_key(scope.child_domain, f"domains/{domain}"))
    return bool(records and list_unexpired(proposal.state, records))


def _extract_claims(
    state: FederationState, stream: StreamId, batch: event_pb2.EventBatch, verification: BatchVerification | None
) -> list[Write]:
    """Returns the batch's unrevoked events that assign a controller to a domain."""
    if stream.lane is not Lane.CONTROL:
        return []
    writes = verification.writes if verification is not None else None
    if writes is None:
        writes = try_decode_batch(stream, batch, batch.events[:], state.decoder) or []
    claims = [write for write in writes if write is not None and write.aspect in _CLAIMING_ASPECTS]
    if not claims or is_signed_by_revoked_key(state, stream, batch.signature.key_id):
        return []
    limit = state.limit(stream)
    return [claim for claim in claims if limit is None or claim.sequence <= limit.last]


def _find_collision(
    proposal: Proposal, scope: LinkScope, stream: StreamId, claims: Sequence[Write]
) -> records_pb2.NameCollision | None:
    """Returns the ID collision that the domain and controller declarations in `claims` would cause, or None."""
    state, domain = proposal.state, stream.domain
    if scope.is_foreign(domain):
        return records_pb2.NameCollision()
    parent = _get_parent_declared_by(claims[0]) if claims else ""
    if parent:
        if any(known_parent != parent for known_parent in _known_parents(state, domain)):
            return records_pb2.NameCollision()
        is_parent_declined = _has_collision_record(proposal, scope, parent) or not scope.is_unambiguous(parent)
        if is_parent_declined and state.authority.get_record(domain) is None:
            return records_pb2.NameCollision(declined_parent=parent)
    if scope.peer_role is PeerRole.CHILD:
        for claim in claims:
            if serves_other_domain(state, controller := claim.body().controller, domain):
                return records_pb2.NameCollision(controller=controller)
    return None


def _get_parent_declared_by(write: Write | None) -> str:
    """Returns the parent domain if `write` is an authority record that starts a stream, or an empty string."""
    is_first_record = write is not None and (write.sequence, write.aspect) == (1, AUTHORITY)
    return write.body_as(AUTHORITY).parent if write is not None and is_first_record else ""


def _known_parents(state: FederationState, domain: str) -> Iterator[str]:
    """Yields the domain's parent from its authority record or, if there is none, from any pending declarations."""
    record = state.authority.get_record(domain)
    if record is not None:
        yield record.parent
        return
    for stream in state.blocked:
        waiting = state.streams[stream].waiting if stream.domain == domain else None
        if waiting and (parent := _get_parent_declared_by(waiting[0].writes[0])):
            yield parent


def serves_other_domain(state: FederationState, controller: str, domain: str) -> bool:
    """Returns whether the controller ID is already assigned to a different domain and not to `domain`."""
    served_domains = set(state.keys.list_granted_domains(controller))
    if controller and (assigned_domain := state.authority.find_domain_served_by(controller)):
        served_domains.add(assigned_domain)
    return bool(served_domains) and domain not in served_domains


def find_pending_withdrawals(state: FederationState, own_domain: str) -> list[tuple[Key, records_pb2.NameCollision]]:
    """Returns updated collision records that tell the parent whether each colliding domain still exists.

    A colliding domain's streams are not replicated, so the parent would otherwise never learn of its deletion.
    """
    updates = []
    for subject in state.iter_subjects(own_domain, COLLECTION):
        key = Key(own_domain, subject, NAME_COLLISION)
        _, _, colliding_subject = subject.partition("/")
        kind, _, domain = colliding_subject.partition("/")
        if kind != "domains" or not (records := list_unexpired(state, state.siblings(key))):
            continue
        write = pick_winner(key, records, state.rank)
        existence = state.winner(Key(domain, colliding_subject, EXISTENCE))
        is_deleted = existence is None or not existence.body().exists or domain in state.authority.retired
        collision: records_pb2.NameCollision = write.body()
        if collision.given_up != is_deleted and not collision.declined_parent:
            collision.given_up = is_deleted
            if write.origin.controller != state.controller:
                # Otherwise, this copy of a thief's record would outlast the thief's revocation.
                collision.source = write.origin.controller
                collision.source_generation = get_generation(write.origin.incarnation)
            updates.append((key, collision))
    return updates


def write_withdrawals(proposal: Proposal) -> None:
    """Writes as many pending collision record updates as fit in the proposal."""
    identity = proposal.identity
    for key, collision in find_pending_withdrawals(proposal.state, identity.domain):
        proposal.write(*key, collision, principal=f"controller:{identity.controller}")
        if proposal.is_full:
            return
