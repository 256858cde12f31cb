"""The rules of recovery mode, in which a restored controller extends no trust to its subtree.

A restored log may have forgotten that a controller was retired or revoked. Children cannot settle the question,
because the stolen one may be the only one that reconnects. Only the parent or an administrator can.

Invariant: a controller with children is in recovery mode unless its log holds an ended record for the incarnation that
its latest restore started. Every detected restore starts a new incarnation, so the mode is active before anything has
been written. A controller accepts its own events from peers only for earlier incarnations, so the confirmation of an
earlier restore cannot end the mode.

Catching up with the parent is an exchange of facts, and therefore works the same over a link and with bundles:

1. The restored controller writes its `LogRolledBack` record.
2. The parent answers with a `CatchUpTarget`, as soon as it is not in recovery mode itself.
3. The restored controller ends the record when it has applied its streams up to that target.

A domain's key counts the exclusions in its subtree. If a peer returns a key that counted more than the log contains,
a controller that looks trusted is not. The mode then continues, or resumes, until those exclusions return or an
administrator confirms the membership in spite of that evidence. At the root, it always takes a confirmation.

A controller without known children is not in the mode, but follows the same steps: its parent may return children that
joined after the backup. A root without known children ends its record at once, because it trusts no peer. It replaces
its domain keys, which a forgotten child may hold.
"""

from __future__ import annotations

from collections.abc import Iterator

from controller.fleet import set_back
from controller.fleet.audit.entries import write_audit
from controller.fleet.facts import Facts, authority_in
from controller.fleet.secret_keys import lost_exclusion_count, published_key
from federation.errors import InRecoveryMode, InvalidWrite
from federation.events.aspects import CATCH_UP_TARGET
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Identity, Key, Lane, Origin, StreamId
from federation.events.merge import context_after
from federation.rules.authority import AuthorityTable
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.domains import WriteEvent
from federation.writes.proposal import Proposal, is_preempted
from souverix.internal.v1.facts_pb2 import CatchUpTarget, LogRolledBack
from souverix.v1 import audit_pb2
from souverix.v1.authority_pb2 import AuthorityRecord

PREVIEW_COMMAND = "souverixctl federation confirm-membership --dry-run"


def controllers_below(tree: AuthorityTable, domain: str) -> Iterator[AuthorityRecord]:
    """Yields the record of every domain below `domain` that has a controller, including retired domains."""
    for records in (tree.records, tree.retired):
        for each in records.values():
            if each.controller and each.domain != domain and tree.is_within(each.domain, domain):
                yield each


def is_recovering(state: FederationState, identity: Identity) -> bool:
    """Returns whether the controller that owns `state`, and writes as `identity`, is in recovery mode."""
    is_open = set_back.is_unrecorded(state, identity) or open_record(state, identity.domain)
    return bool(is_open) and any(controllers_below(state.authority, identity.domain))


def require_not_recovering(state: FederationState, identity: Identity, action: str) -> None:
    """Raises `InRecoveryMode` if this controller is in recovery mode. `action` completes "it does not ..."."""
    if is_recovering(state, identity):
        raise rejection(identity.controller, action)


def rejection(controller: str, action: str) -> InRecoveryMode:
    """Returns the error for an action that `controller` does not perform in recovery mode."""
    return InRecoveryMode(
        f"{controller} is in recovery mode after a restore, and does not {action}",
        controller=controller,
        next_step=f"review and confirm the membership at {controller}: {PREVIEW_COMMAND}",
    )


def open_record(facts: Facts, domain: str) -> LogRolledBack | None:
    """Returns the record of the latest restore of a domain's controller, unless that recovery has ended."""
    record = set_back.latest_record(facts, domain)
    return record if record is not None and not record.HasField("end_time") else None


def recovering_since_ms(facts: Facts, domain: str) -> int | None:
    """Returns since when a domain's controller is in recovery mode, according to its record. None: it is not."""
    record = open_record(facts, domain)
    if record is None or not any(controllers_below(authority_in(facts), domain)):
        return None
    return record.start_time.ToMilliseconds()


def predates_restore(state: FederationState, identity: Identity, incarnation: int) -> bool:
    """Returns whether this controller has been restored since its `restored_incarnation` was `incarnation`."""
    latest = set_back.restored_incarnation(state, identity.domain)
    return incarnation < latest or set_back.is_unrecorded(state, identity)


def must_resume(state: FederationState, domain: str) -> bool:
    """Returns whether evidence of a lost exclusion has arrived after the recovery of `domain` ended."""
    return open_record(state, domain) is None and _has_unreviewed_exclusions(state, domain)


def _has_unreviewed_exclusions(state: FederationState, domain: str) -> bool:
    """Returns whether there is evidence of a lost exclusion that no confirmation has taken into account."""
    record = set_back.latest_record(state, domain)
    return (
        record is not None
        and _generation_before(state, domain, record) > record.reviewed_generation
        and lost_exclusion_count(state, domain) > 0
    )


def has_due_records(state: FederationState, identity: Identity) -> bool:
    """Returns whether `write_due_records` has anything to write."""
    return (
        set_back.is_unrecorded(state, identity)
        or must_resume(state, identity.domain)
        or _has_caught_up(state, identity.domain)
        or any(_unanswered_children(state, identity))
    )


def write_due_records(proposal: Proposal) -> None:
    """Drafts this controller's next step, as a restored controller or as the parent of one. Raises `KeyNotInForce`."""
    state, identity = proposal.state, proposal.identity
    if set_back.is_unrecorded(state, identity):
        record_restore(proposal)
    elif must_resume(state, identity.domain):
        record = _current_record(proposal)
        record.ClearField("end_time")
        message = "a peer returned evidence of a lost retirement or revocation"
        _write_record(proposal, record, "recovery.resumed", message)
    elif _has_caught_up(state, identity.domain):
        record = _ended_record(proposal, replace_key=False)
        _write_record(proposal, record, "recovery.ended", "caught up with the parent")
    elif unanswered := next(_unanswered_children(state, identity), None):
        _answer(proposal, *unanswered)


def record_restore(proposal: Proposal) -> None:
    """Drafts the record of a restore, if it is missing. Raises `KeyNotInForce`."""
    tree, identity = proposal.state.authority, proposal.identity
    if not set_back.is_unrecorded(proposal, identity):
        return
    record = _current_record(proposal)
    is_root = tree.path_of(identity.domain) == (identity.domain,)
    if is_root and not any(controllers_below(tree, identity.domain)):
        record = _ended_record(proposal, replace_key=True)
    message = "the log was restored or replaced; events that peers hold will be refilled"
    _write_record(proposal, record, "log.rolled_back", message)


def confirm(write: WriteEvent, proposal: Proposal, *, replace_key: bool) -> None:
    """Drafts an administrator's confirmation of the membership with `write`, which ends recovery mode.

    With `replace_key`, the controller's domains get keys that have never been used. Raises the errors of `write`.
    """
    identity = proposal.identity
    record = _ended_record(proposal, replace_key=replace_key)
    write(*set_back.key_of(identity.domain, identity.controller), record)


def _current_record(proposal: Proposal) -> LogRolledBack:
    identity = proposal.identity
    if set_back.is_unrecorded(proposal, identity):
        return set_back.record_of(proposal, identity.domain, identity.incarnation, proposal.wall_ms)
    return set_back.latest_record(proposal, identity.domain) or LogRolledBack()


def _ended_record(proposal: Proposal, *, replace_key: bool) -> LogRolledBack:
    record, domain = _current_record(proposal), proposal.identity.domain
    record.end_time.FromMilliseconds(proposal.wall_ms)
    record.reviewed_generation = _generation_before(proposal.state, domain, record)
    if replace_key:
        # A plain counter would repeat an epoch that the restore has lost.
        record.key_epoch = max(proposal.wall_ms, record.key_epoch + 1)
    return record


def _generation_before(state: FederationState, domain: str, record: LogRolledBack) -> int:
    """Returns the highest generation of the domain's keys that were published before a restore."""
    writes = state.siblings(published_key(domain))
    earlier = (each for each in writes if each.origin.incarnation < record.incarnation)
    return max((each.body().generation for each in earlier), default=0)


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
    proposal.write(*set_back.key_of(domain, controller), record, principal=entry.principal)
    write_audit(proposal, entry, domain=domain)


def _target_key(domain: str) -> Key[CatchUpTarget]:
    return Key(domain, f"recoveries/{domain}", CATCH_UP_TARGET)


def _answers_to(state: FederationState, domain: str, record: LogRolledBack) -> list[CatchUpTarget]:
    targets = (write.body() for write in state.siblings(_target_key(domain)))
    restore = record.incarnation, record.time.ToMilliseconds()
    return [t for t in targets if (t.incarnation, t.time.ToMilliseconds()) == restore]


def _has_caught_up(state: FederationState, domain: str) -> bool:
    def is_applied(position: CatchUpTarget.Position) -> bool:
        stream = state.streams.get(stream_from_message(position.stream))
        return stream is not None and stream.applied >= position.sequence

    record = open_record(state, domain)
    targets = _answers_to(state, domain, record) if record is not None else []
    is_reached = any(not t.too_large and all(map(is_applied, t.positions)) for t in targets)
    return is_reached and not _has_unreviewed_exclusions(state, domain)


def _unanswered_children(
    state: FederationState, identity: Identity
) -> Iterator[tuple[AuthorityRecord, LogRolledBack]]:
    """Yields the children to answer, least recently written to first, so that none can starve the others."""
    if is_recovering(state, identity):
        return
    tree, origin = state.authority, Origin(identity.controller, identity.incarnation)

    def last_write_offset(domain: str) -> int:
        held = state.streams.get(StreamId(domain, origin, CATCH_UP_TARGET.lane))
        return held.index.offset_holding(held.received) if held and held.received else 0

    parents = sorted(tree.domains_represented_by(identity.controller))
    children = (domain for parent in parents for domain in tree.children_of(parent))
    for domain in sorted(children, key=last_write_offset):
        record = open_record(state, domain)
        if (
            record is not None
            and not _answers_to(state, domain, record)
            and not is_preempted(state, _target_key(domain), origin)
        ):
            yield tree.records[domain], record


def _answer(proposal: Proposal, child: AuthorityRecord, record: LogRolledBack) -> None:
    state, key = proposal.state, _target_key(child.domain)
    # Replacing a value that the child wrote would inherit its context, which can have any size.
    own = tuple(each for each in state.siblings(key) if each.origin.controller == state.controller)
    principal, context = f"controller:{state.controller}", context_after(own)
    target = _target_for(state, proposal.identity, child, record)
    try:
        proposal.write(*key, target, principal=principal, context=context)
    except InvalidWrite:
        target = CatchUpTarget(incarnation=target.incarnation, time=target.time, too_large=True)
        proposal.write(*key, target, principal=principal, context=context)


def _target_for(
    state: FederationState, parent: Identity, child: AuthorityRecord, record: LogRolledBack
) -> CatchUpTarget:
    """Returns the positions of the control streams that the parent sends to a child.

    The streams of deeper controllers in their own domains are left out: nobody decides their own membership.
    """
    tree = state.authority
    scope = LinkScope(
        state, parent.domain, parent.controller, PeerRole.CHILD, child.controller, child.domain
    )
    deeper = {(each.controller, each.domain) for each in controllers_below(tree, child.domain)}
    target = CatchUpTarget(incarnation=record.incarnation)
    target.time.FromMilliseconds(record.time.ToMilliseconds())
    for stream, held in state.streams.items():
        is_own_domain = (stream.origin.controller, stream.domain) in deeper
        if (
            stream.lane is Lane.CONTROL
            and held.applied
            and not is_own_domain
            and scope.is_sent(stream)
        ):
            target.positions.add(stream=stream_to_message(stream), sequence=held.applied)
    return target
