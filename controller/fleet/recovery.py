"""Recovery mode, in which a restored controller does not trust the controllers in its subtree.

A restored log may be missing the retirement or revocation of a controller. Children cannot be relied on to return it,
because a compromised child may be the only one that reconnects. Only the parent or an administrator can confirm the
membership. For example, a region revokes a stolen zone controller on Tuesday and is then restored from Monday's backup.
Recovery mode keeps the region from trusting that zone until the parent has returned the revocation.

Invariant: a controller with children is in recovery mode unless its log contains a completed recovery record for the
incarnation that its latest restore started. Every detected restore starts a new incarnation, so the mode is active
before anything has been written. A controller accepts its own events from peers only for earlier incarnations, so the
confirmation of an earlier restore cannot end the mode.

Catching up with the parent uses ordinary replicated records, so it works both over the network and with bundles:

1. The restored controller writes its `LogRolledBack` record.
2. The parent responds with a `CatchUpTarget`, once it is not in recovery mode itself. It replaces a target that
   has become unreachable.
3. The restored controller completes the record when it has applied its streams up to that target.

A domain's secret key lists the exclusions (retirements and revocations) in its subtree, and its generation counts them.
If a peer returns a key with an exclusion that the log lacks, an excluded controller still appears trusted.
Recovery mode then continues or resumes until the missing exclusions are recovered, or an administrator confirms the
membership anyway. The root has no parent, so it always needs a confirmation.

A controller with no known children is not in recovery mode, but follows the same steps, because its parent may return
children that joined after the backup. Like every restored controller, it also requires the restore proof until its
record is complete (`controller.pki.restore_proof`). A root with no known children replaces its domain keys immediately,
in case a forgotten child has them.

`federation.state.recovery` derives the phase from these records, and lists what each phase forbids.

This design is specific to Souverix.
"""

import zlib
from collections.abc import Iterator

from controller.fleet import log_rollback
from controller.fleet.audit.entries import write_audit
from controller.fleet.secret_keys import lost_exclusion_count, published_key
from controller.fleet.state_view import StateView, get_authority_table
from federation.errors import InvalidWrite
from federation.events.aspects import CATCH_UP_TARGET, STREAM_REVOKED
from federation.events.identifiers import Identity, Key, Lane, Origin, StreamId
from federation.events.merge import context_after
from federation.rules.authority import AuthorityTable
from federation.state.recovery import Action, RecoveryStatus, may_have_children, rollback_record_key
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes import deferred_revocations
from federation.writes.domains import WriteEvent
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_cut
from souverix.internal.v1.records_pb2 import CatchUpTarget, LogRolledBack, StreamRevocation
from souverix.v1 import audit_pb2
from souverix.v1.authority_pb2 import AuthorityRecord

#: The number of records over which a catch-up target is spread if it exceeds an event, at about 12,000 streams. The
#: main record is then empty, so that a child of an earlier release does not mistake one part for the whole target.
TARGET_PARTS = 32


def descendant_controllers(tree: AuthorityTable, domain: str) -> Iterator[AuthorityRecord]:
    """Yields the authority record of every descendant of `domain` that has a controller, including retired domains."""
    for records in (tree.records, tree.retired):
        for record in records.values():
            if record.controller and record.domain != domain and tree.is_within(record.domain, domain):
                yield record


def unfinished_recovery_record(state_view: StateView, domain: str) -> LogRolledBack | None:
    """Returns the latest restore record of a domain's controller if that recovery is unfinished, otherwise None."""
    record = log_rollback.get_latest_record(state_view, domain)
    return record if record is not None and not record.HasField("end_time") else None


def recovering_since_ms(state_view: StateView, domain: str) -> int | None:
    """Returns when a domain's controller entered recovery mode, or None if it is not in recovery mode."""
    record = unfinished_recovery_record(state_view, domain)
    if record is None or not may_have_children(get_authority_table(state_view), domain):
        return None
    return record.start_time.ToMilliseconds()


def predates_restore(state: FederationState, identity: Identity, incarnation: str) -> bool:
    """Returns whether this controller has been restored again since `restored_incarnation` returned `incarnation`."""
    restored_incarnation = log_rollback.restored_incarnation(state, identity.domain)
    return incarnation < restored_incarnation or log_rollback.has_unrecorded_restore(state, identity)


def must_resume(state: FederationState, domain: str) -> bool:
    """Returns whether recovery mode must resume because a lost retirement or revocation has been discovered."""
    return unfinished_recovery_record(state, domain) is None and _has_unreviewed_exclusions(state, domain)


def _has_unreviewed_exclusions(state: FederationState, domain: str) -> bool:
    """Returns whether the restore lost a retirement or revocation that no administrator has reviewed yet."""
    record = log_rollback.get_latest_record(state, domain)
    return (
        record is not None
        and _get_key_generation_before_restore(state, domain, record) > record.reviewed_generation
        and lost_exclusion_count(state, domain) > 0
    )


def has_due_records(state: FederationState, identity: Identity) -> bool:
    """Returns whether `write_due_records` has anything to write."""
    return (
        log_rollback.has_unrecorded_restore(state, identity)
        or must_resume(state, identity.domain)
        or any(deferred_revocations.iter_due_extensions(state))
        or any(deferred_revocations.iter_due_regrants(state, identity))
        or _has_caught_up(state, identity.domain)
        or any(_children_awaiting_target(state, identity))
        or any(deferred_revocations.iter_due_cuts(state, identity))
        or any(_iter_due_revocation_targets(state, identity))
    )


def write_due_records(proposal: Proposal) -> None:
    """Proposes the next record of the recovery protocol, either for this controller or for a restored child.

    Raises:
        SigningKeyNotActive: If this controller's signing key is not active.
    """
    state, identity = proposal.state, proposal.identity
    if log_rollback.has_unrecorded_restore(state, identity):
        record_restore(proposal)
    elif must_resume(state, identity.domain):
        record = _get_current_record(proposal)
        record.ClearField("end_time")
        message = "a peer returned evidence of a lost retirement or revocation"
        _write_record(proposal, record, "recovery.resumed", message)
    elif grant := next(deferred_revocations.iter_due_regrants(state, identity), None):
        deferred_revocations.write_regrant(proposal, grant)
    elif revocation := next(deferred_revocations.iter_due_extensions(state), None):
        deferred_revocations.write_extension(proposal, revocation)
    elif _has_caught_up(state, identity.domain):
        record = _build_completed_record(proposal, replace_key=False)
        _write_record(proposal, record, "recovery.ended", "caught up with the parent")
    elif waiting_child := next(_children_awaiting_target(state, identity), None):
        _write_catch_up_target(proposal, *waiting_child)
    elif revocation := next(deferred_revocations.iter_due_cuts(state, identity), None):
        _write_cut(proposal, revocation)
    elif revocation := next(_iter_due_revocation_targets(state, identity), None):
        deferred_revocations.write_target(proposal, revocation)


def record_restore(proposal: Proposal) -> None:
    """Proposes the record of a restore if the log does not have it yet. Raises `SigningKeyNotActive`."""
    tree, identity = proposal.state.authority, proposal.identity
    if not log_rollback.has_unrecorded_restore(proposal, identity):
        return
    record = _get_current_record(proposal)
    is_root = tree.get_path(identity.domain) == (identity.domain,)
    if is_root and not may_have_children(tree, identity.domain):
        _advance_key_epoch(record, proposal.wall_ms)
    message = "the log was restored or replaced; missing events will be recovered from peers"
    _write_record(proposal, record, "log.rolled_back", message)


def confirm(write: WriteEvent, proposal: Proposal, *, replace_key: bool) -> None:
    """Records an administrator's confirmation of the membership, which ends recovery mode.

    This also ends the streams of the controllers that were revoked in recovery mode.

    If `replace_key` is set, the controller's domains get fresh secret keys. Errors raised by `write` are propagated.
    """
    identity = proposal.identity
    record = _build_completed_record(proposal, replace_key=replace_key)
    write(*rollback_record_key(identity.domain, identity.controller), record)
    for revocation in deferred_revocations.list_own_deferred(proposal.state):
        subject, cut = f"controllers/{revocation.controller}", build_cut(proposal.state, revocation)
        write(revocation.domain, subject, STREAM_REVOKED, cut)


def _iter_due_revocation_targets(state: FederationState, identity: Identity) -> Iterator[StreamRevocation]:
    if not RecoveryStatus(state, identity).forbids(Action.SET_CHILD_TARGET):
        yield from deferred_revocations.iter_due_targets(state, identity)


def _write_cut(proposal: Proposal, revocation: StreamRevocation) -> None:
    deferred_revocations.write_cut(proposal, revocation)
    entry = audit_pb2.AuditRecord(
        principal=f"controller:{proposal.identity.controller}",
        action="revocation.completed",
        resource=f"controllers/{revocation.controller}",
        outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
        message="ended the event streams of a controller that was revoked in recovery mode",
    )
    write_audit(proposal, entry, domain=revocation.domain)


def _get_current_record(proposal: Proposal) -> LogRolledBack:
    identity = proposal.identity
    if log_rollback.has_unrecorded_restore(proposal, identity):
        return log_rollback.build_rollback_record(proposal, identity.domain, identity.incarnation, proposal.wall_ms)
    return log_rollback.get_latest_record(proposal, identity.domain) or LogRolledBack()


def _build_completed_record(proposal: Proposal, *, replace_key: bool) -> LogRolledBack:
    """Builds the restore record that ends recovery mode."""
    record, domain = _get_current_record(proposal), proposal.identity.domain
    record.end_time.FromMilliseconds(proposal.wall_ms)
    record.reviewed_generation = _get_key_generation_before_restore(proposal.state, domain, record)
    if replace_key:
        _advance_key_epoch(record, proposal.wall_ms)
    return record


def _advance_key_epoch(record: LogRolledBack, wall_ms: int) -> None:
    # Use the wall clock, because a plain counter could reuse an epoch that the restore lost.
    record.key_epoch = max(wall_ms, record.key_epoch + 1)


def _get_key_generation_before_restore(state: FederationState, domain: str, record: LogRolledBack) -> int:
    """Returns the highest generation of the domain's keys that were published before a restore."""
    writes = state.siblings(published_key(domain))
    earlier_writes = (write for write in writes if write.origin.incarnation < record.incarnation)
    return max((write.body().generation for write in earlier_writes), default=0)


def _write_record(proposal: Proposal, record: LogRolledBack, action: str, message: str) -> None:
    controller, domain = proposal.identity.controller, proposal.identity.domain
    entry = audit_pb2.AuditRecord(
        principal=f"controller:{controller}",
        action=action,
        resource=f"controllers/{controller}",
        outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
        message=message,
        details={"incarnation": str(record.incarnation)},
    )
    proposal.write(*rollback_record_key(domain, controller), record, principal=entry.principal)
    write_audit(proposal, entry, domain=domain)


def _get_target_key(domain: str) -> Key[CatchUpTarget]:
    return Key(domain, f"recoveries/{domain}", CATCH_UP_TARGET)


def _list_part_keys(domain: str) -> list[Key[CatchUpTarget]]:
    return [Key(domain, f"recoveries/{domain}.{part}", CATCH_UP_TARGET) for part in range(TARGET_PARTS)]


def _find_catch_up_targets(
    state: FederationState, key: Key[CatchUpTarget], record: LogRolledBack
) -> list[CatchUpTarget]:
    """Returns the values of `key` that were written in response to the restore in `record`."""
    targets = (write.body() for write in state.siblings(key))
    restore_id = record.incarnation, record.time.ToMilliseconds()
    return [target for target in targets if (target.incarnation, target.time.ToMilliseconds()) == restore_id]


def _iter_positions(target: CatchUpTarget) -> Iterator[tuple[StreamId, int]]:
    for writer in target.writers:
        origin = Origin(writer.controller, writer.incarnation)
        for domain, sequence in zip(writer.domains, writer.sequences, strict=False):
            yield StreamId(domain, origin, Lane.CONTROL), sequence


def _is_applied(state: FederationState, target: CatchUpTarget) -> bool:
    return all(
        stream in state.streams and state.streams[stream].applied >= sequence
        for stream, sequence in _iter_positions(target)
    )


def _list_due_target_keys(scope: LinkScope, record: LogRolledBack) -> list[Key[CatchUpTarget]]:
    """Returns where a child's target is missing, or a later revocation or ID collision has made it unreachable."""

    def list_reachable(key: Key[CatchUpTarget]) -> list[CatchUpTarget]:
        return [
            target
            for target in _find_catch_up_targets(scope.state, key, record)
            if _is_applied(scope.state, target) and all(scope.is_sent(stream) for stream, _ in _iter_positions(target))
        ]

    main_key = _get_target_key(scope.child_domain)
    if not (targets := list_reachable(main_key)):
        return [main_key]
    is_split = not any(target.writers for target in targets)
    return [key for key in _list_part_keys(scope.child_domain) if not list_reachable(key)] if is_split else []


def _build_scope(state: FederationState, parent: Identity, child: AuthorityRecord) -> LinkScope:
    return LinkScope(state, parent.domain, parent.controller, PeerRole.CHILD, child.controller, child.domain)


def _has_caught_up(state: FederationState, domain: str) -> bool:
    """Returns whether a restored controller has applied all events up to its parent's catch-up target."""
    record = unfinished_recovery_record(state, domain)
    if record is None:
        return False

    def is_reached(key: Key[CatchUpTarget]) -> bool:
        targets = _find_catch_up_targets(state, key, record)
        return any(target.writers and _is_applied(state, target) for target in targets)

    has_reached_target = is_reached(_get_target_key(domain)) or all(map(is_reached, _list_part_keys(domain)))
    return has_reached_target and not _has_unreviewed_exclusions(state, domain)


def _children_awaiting_target(
    state: FederationState, identity: Identity
) -> Iterator[tuple[AuthorityRecord, LogRolledBack]]:
    """Yields the restored children that are waiting for a catch-up target.

    To avoid starvation, the child whose domain was written to least recently comes first.
    """
    if RecoveryStatus(state, identity).forbids(Action.SET_CHILD_TARGET):
        return
    tree, origin = state.authority, Origin(identity.controller, identity.incarnation)

    def last_write_offset(domain: str) -> int:
        stream_state = state.streams.get(StreamId(domain, origin, CATCH_UP_TARGET.lane))
        return stream_state.index.require_offset(stream_state.received) if stream_state and stream_state.received else 0

    parents = sorted(tree.find_domains_represented_by(identity.controller))
    children = (domain for parent in parents for domain in tree.list_children(parent))
    records = {
        domain: record for domain in children if (record := unfinished_recovery_record(state, domain)) is not None
    }
    for domain in sorted(records, key=last_write_offset):
        record, scope = records[domain], _build_scope(state, identity, tree.records[domain])
        if _list_due_target_keys(scope, record):
            yield tree.records[domain], record


def _write_catch_up_target(proposal: Proposal, child: AuthorityRecord, record: LogRolledBack) -> None:
    """Proposes a catch-up target: the stream positions that a restored child must reach to finish its recovery.

    The parts of a large target can span several commits, because each of them is later than the child's restore.
    """
    state, part_keys = proposal.state, _list_part_keys(child.domain)
    scope = _build_scope(state, proposal.identity, child)
    streams = _list_target_streams(scope)
    streams_by_key = {_get_target_key(child.domain): streams, **{key: [] for key in part_keys}}
    for stream in streams:
        # Every part has the child's own streams, so that only an oversized part is empty.
        is_own = stream.domain == child.domain
        for key in part_keys if is_own else [part_keys[zlib.crc32(stream.domain.encode()) % TARGET_PARTS]]:
            streams_by_key[key].append(stream)
    for key in _list_due_target_keys(scope, record):
        if proposal.is_full:
            return
        # Supersede only our own values. A value written by the child could carry an arbitrarily large causal context.
        own_writes = tuple(write for write in state.siblings(key) if write.origin.controller == state.controller)
        principal, context = f"controller:{state.controller}", context_after(own_writes)
        target = _build_catch_up_target(state, streams_by_key[key], record)
        try:
            proposal.write(*key, target, principal=principal, context=context)
        except InvalidWrite:
            proposal.write(*key, _build_catch_up_target(state, [], record), principal=principal, context=context)


def _list_target_streams(scope: LinkScope) -> list[StreamId]:
    """Returns the control streams that a parent sends to a child, and in which the child must catch up.

    Streams that the child's descendants write in their own domains are omitted, because no controller decides its own
    membership.
    """
    descendants = {
        (descendant.controller, descendant.domain)
        for descendant in descendant_controllers(scope.table, scope.child_domain)
    }
    return [
        stream
        for stream, stream_state in scope.get_shared_streams().items()
        if stream.lane is Lane.CONTROL
        and stream_state.applied
        and (stream.origin.controller, stream.domain) not in descendants
        and scope.is_sent(stream)
    ]


def _build_catch_up_target(state: FederationState, streams: list[StreamId], record: LogRolledBack) -> CatchUpTarget:
    target = CatchUpTarget(incarnation=record.incarnation)
    target.time.FromMilliseconds(record.time.ToMilliseconds())
    writers: dict[Origin, CatchUpTarget.WriterPositions] = {}
    for stream in streams:
        origin = stream.origin
        if origin not in writers:
            writers[origin] = target.writers.add(controller=origin.controller, incarnation=origin.incarnation)
        writers[origin].domains.append(stream.domain)
        writers[origin].sequences.append(state.streams[stream].applied)
    return target
