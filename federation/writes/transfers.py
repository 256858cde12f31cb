"""Transfers a domain's authority to a new master-of-record.

    planned:  stable -> `next_master` is set -> the old master-of-record releases -> new term
    forced:   stable -> new term

Every step is derived from committed events, so a transfer resumes after a failover on either controller. Cancelling a
transfer also starts a new term. Otherwise, a stale release could complete a later transfer.
"""

from federation.errors import InvalidWrite, NotFound, WrongState
from federation.events.aspects import AUTHORITY, AUTHORITY_RELEASE
from federation.events.identifiers import Key, StreamId
from federation.rules.authority import next_authority_record
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2


def authority_key(domain: str) -> Key[authority_pb2.AuthorityRecord]:
    """Returns the key of a domain's authority record."""
    return Key(domain, f"domains/{domain}", AUTHORITY)


def release_key(domain: str) -> Key[records_pb2.AuthorityRelease]:
    """Returns the key under which the outgoing master-of-record releases a domain."""
    return Key(domain, f"domains/{domain}", AUTHORITY_RELEASE)


def require_authority_record(state: FederationState, domain: str) -> authority_pb2.AuthorityRecord:
    """Returns the domain's active authority record. Raises `NotFound` if the domain is unknown or retired."""
    if domain in state.authority.retired:
        raise NotFound(f"domain {domain} is retired", domain=domain)
    record = state.authority.records.get(domain)
    if record is None:
        raise NotFound(
            f"domain {domain!r} not found (no authority record); try the controller of its parent or of "
            "the root domain",
            domain=domain,
        )
    return record


def require_transferable(state: FederationState, domain: str) -> authority_pb2.AuthorityRecord:
    """Returns the active authority record of a domain whose authority can be transferred.

    Raises:
        NotFound: If the domain is unknown or retired.
        WrongState: If the domain is the root.
    """
    record = require_authority_record(state, domain)
    if not record.parent:
        raise WrongState(
            f"cannot transfer authority for {domain}: it is the root domain, whose master-of-record is fixed",
            domain=domain,
        )
    return record


def unknown_target_error(controller: str) -> NotFound:
    """Builds the error for a transfer target that is unknown or not visible to the caller."""
    return NotFound(
        f"controller {controller!r} not found: it has not been granted a key, or you do not have "
        "permission to read its domain",
        field="to_controller",
    )


def plan_transfer(
    state: FederationState, controller: str, domain: str, to_controller: str, *, force: bool, reason: str
) -> authority_pb2.AuthorityRecord:
    """Validates a transfer request, and returns the authority record that starts, cancels or forces it.

    `controller` must be the parent domain's master-of-record. The transfer completes immediately if it is forced, or if
    `controller` is also the outgoing master-of-record.

    Raises:
        InvalidWrite: If a forced transfer has no reason, or the target serves neither the domain nor an ancestor.
        NotFound: If the domain or the target is unknown.
        WrongState: If the domain is the root, or the transfer is already pending or complete.
    """
    current_record = require_transferable(state, domain)
    if force and not reason:
        raise InvalidWrite("reason is required for a forced transfer, and is recorded in the audit log", field="reason")
    target_domain = state.keys.find_domain(to_controller)
    if target_domain is None:
        raise unknown_target_error(to_controller)
    if not state.authority.is_within(domain, target_domain):
        raise InvalidWrite(
            f"cannot transfer authority over {domain}: "
            f"{to_controller} serves {target_domain}, which is neither {domain} nor one of its ancestors; "
            "choose the controller of one of these domains: "
            f"{', '.join(reversed(state.authority.get_path(domain) or ()))}",
            field="to_controller",
        )
    if to_controller == (current_record.next_master or current_record.master_of_record) and not force:
        raise WrongState(
            (
                f"a transfer of {domain} to {to_controller} is already waiting for "
                f"{current_record.master_of_record} to release the domain"
            )
            if current_record.next_master
            else f"{to_controller} is already the master-of-record of {domain}",
            domain=domain,
            master_of_record=current_record.master_of_record,
        )
    return next_authority_record(
        current_record,
        to_controller,
        reason=reason,
        parent_term=state.authority.get_term(current_record.parent),
        force=force,
        is_released=current_record.master_of_record == controller,
    )


def find_missing_transfer(state: FederationState, stream: StreamId) -> authority_pb2.AuthorityRecord | None:
    """Returns the active record of the domain whose later term a stream is waiting for, or None."""
    table, progress = state.authority, state.streams[stream]
    if progress.waiting_reason != "TERM_UNKNOWN":
        return None
    batch = progress.waiting[0]
    write = batch.writes[progress.applied + 1 - batch.first_sequence]
    path = table.get_path(stream.domain) or ()
    for domain, counter in zip(path, write.term if write else (), strict=False):
        if counter > table.highest_terms[domain]:
            record = table.records.get(domain)
            return record if record is not None and record.parent else None
    return None


def format_transfer_command(record: authority_pb2.AuthorityRecord) -> str:
    """Returns the command that repeats a lost transfer, given a record from `find_missing_transfer`."""
    return (
        f"souverixctl federation transfer-authority {record.domain} "
        f"--to {record.master_of_record} --force --reason REASON"
    )


def find_command_to_unblock_grants(state: FederationState, domain: str) -> str:
    """Returns the command that repeats a transfer for which an ancestor's stream in `domain` is waiting, or "".

    A new key does not help this controller until then, because its grant would wait in the same stream.
    """
    ancestors = state.authority.list_upstream_controllers(state.controller)
    for stream in sorted(state.stream_directory.list_streams([domain])):
        if stream.origin.controller in ancestors and (record := find_missing_transfer(state, stream)):
            return format_transfer_command(record)
    return ""


def find_pending_releases(state: FederationState, controller: str) -> list[records_pb2.AuthorityRelease]:
    """Returns the records that `controller` must write to release the domains that are being transferred from it."""
    return [
        records_pb2.AuthorityRelease(domain=record.domain, term=record.term, controller=controller)
        for record in state.authority.records.values()
        if record.next_master
        and record.master_of_record == controller
        and not _has_parent_authority(state, record, controller)
        and not is_released(state, record)
    ]


def find_pending_completions(state: FederationState, controller: str) -> list[authority_pb2.AuthorityRecord]:
    """Returns the authority records that `controller` must write to complete pending transfers of child domains.

    A transfer can be completed once the outgoing master-of-record has released the domain.
    """
    return [
        next_authority_record(
            record,
            record.next_master,
            reason=record.reason,
            parent_term=state.authority.get_term(record.parent),
            is_released=True,
        )
        for record in state.authority.records.values()
        if record.next_master
        and _has_parent_authority(state, record, controller)
        and (record.master_of_record == controller or is_released(state, record))
    ]


def is_released(state: FederationState, record: authority_pb2.AuthorityRecord) -> bool:
    """Returns whether the outgoing master-of-record has released the domain in the record's authority term."""
    return any(
        write.origin.controller == record.master_of_record and write.body().term == record.term
        for write in state.siblings(release_key(record.domain))
    )


def _has_parent_authority(state: FederationState, record: authority_pb2.AuthorityRecord, controller: str) -> bool:
    parent_record = state.authority.records.get(record.parent)
    return parent_record is not None and parent_record.master_of_record == controller and not parent_record.next_master
