"""Transfers the role of master-of-record of a domain to another controller.

    planned:  settled -> next_master named -> released by the old master -> next master in force, one term later
    forced:   settled -> next master in force, one term later

Each step is derived from committed events. So a new master of the parent or of the domain continues where its
predecessor stopped. A cancelled transfer also uses up a term. Otherwise a release for the earlier term could complete a
later transfer.
"""

from __future__ import annotations

from federation.errors import InvalidWrite, NotFound, WrongState
from federation.events.aspects import AUTHORITY, AUTHORITY_RELEASE
from federation.events.identifiers import Key
from federation.rules.authority import next_authority_record
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2


def authority_key(domain: str) -> Key[authority_pb2.AuthorityRecord]:
    """Returns the key of a domain's authority record."""
    return Key(domain, f"domains/{domain}", AUTHORITY)


def release_key(domain: str) -> Key[facts_pb2.AuthorityRelease]:
    """Returns the key of the release by the outgoing master."""
    return Key(domain, f"domains/{domain}", AUTHORITY_RELEASE)


def record_of(state: FederationState, domain: str) -> authority_pb2.AuthorityRecord:
    """Returns the authority record in force. Raises `NotFound`."""
    if domain in state.authority.retired:
        raise NotFound(f"domain {domain} is retired", domain=domain)
    record = state.authority.records.get(domain)
    if record is None:
        raise NotFound(
            f"no authority record of domain {domain!r} is known here; ask its parent's controller, or the root's",
            domain=domain,
        )
    return record


def transferable(state: FederationState, domain: str) -> authority_pb2.AuthorityRecord:
    """Returns the authority record in force of a domain that has a parent. Raises `NotFound` and `WrongState`."""
    record = record_of(state, domain)
    if not record.parent:
        raise WrongState(
            f"{domain} is the root: its authority comes from the genesis and cannot be transferred",
            domain=domain,
        )
    return record


def unknown_target(controller: str) -> NotFound:
    """Returns the refusal of a transfer to a controller that is not known here, or not to the caller."""
    return NotFound(
        f"controller {controller!r} is not known here: no key was granted to it, or it serves a domain that you may "
        "not read",
        field="to_controller",
    )


def transfer(
    state: FederationState,
    controller: str,
    domain: str,
    to_controller: str,
    *,
    force: bool,
    reason: str,
) -> authority_pb2.AuthorityRecord:
    """Returns the record with which `controller`, master of the parent domain, begins, cancels or forces a transfer.

    The transfer is complete at once if it is forced, or if `controller` is also the master that would have to release
    the domain. Raises `InvalidWrite`, `NotFound` and `WrongState`.
    """
    current = transferable(state, domain)
    if force and not reason:
        raise InvalidWrite(
            "reason is required with force: it is what the audit log will say", field="reason"
        )
    served = state.keys.domain_of(to_controller)
    if served is None:
        raise unknown_target(to_controller)
    if not state.authority.is_within(domain, served):
        raise InvalidWrite(
            f"{to_controller} serves {served}, which is neither {domain} nor above it; name the controller of one of "
            f"{', '.join(reversed(state.authority.path_of(domain) or ()))}",
            field="to_controller",
        )
    if to_controller == (current.next_master or current.master_of_record) and not force:
        raise WrongState(
            f"a transfer of {domain} to {to_controller} waits for the release by {current.master_of_record} already"
            if current.next_master
            else f"{to_controller} is master-of-record of {domain} already",
            domain=domain,
            master_of_record=current.master_of_record,
        )
    return next_authority_record(
        current,
        to_controller,
        reason=reason,
        parent_term=state.authority.term_of(current.parent),
        force=force,
        is_released=current.master_of_record == controller,
    )


def releases_due(state: FederationState, controller: str) -> list[facts_pb2.AuthorityRelease]:
    """Returns the releases that a controller must write.

    It is master of the domain, another master is to follow, and it has not released the current term yet.
    """
    return [
        facts_pb2.AuthorityRelease(domain=record.domain, term=record.term, controller=controller)
        for record in state.authority.records.values()
        if record.next_master
        and record.master_of_record == controller
        and not _governs(state, record, controller)
        and not is_released(state, record)
    ]


def claims_due(state: FederationState, controller: str) -> list[authority_pb2.AuthorityRecord]:
    """Returns the records that complete released transfers below the domains of which a controller is master."""
    return [
        next_authority_record(
            record,
            record.next_master,
            reason=record.reason,
            parent_term=state.authority.term_of(record.parent),
            is_released=True,
        )
        for record in state.authority.records.values()
        if record.next_master
        and _governs(state, record, controller)
        and (record.master_of_record == controller or is_released(state, record))
    ]


def is_released(state: FederationState, record: authority_pb2.AuthorityRecord) -> bool:
    """Tells whether the current master has released the term of a record."""
    return any(
        write.origin.controller == record.master_of_record and write.body().term == record.term
        for write in state.siblings(release_key(record.domain))
    )


def _governs(
    state: FederationState, record: authority_pb2.AuthorityRecord, controller: str
) -> bool:
    above = state.authority.records.get(record.parent)
    return above is not None and above.master_of_record == controller and not above.next_master
