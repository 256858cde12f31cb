"""Makes the writes of all services: one path from a checked request to its response."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import create_response, method_for_request
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.facts import Facts
from controller.replica.replica import Replica
from controller.replica.writes import (
    ForwardedWriteResult,
    LocalWriteResult,
    WriteCall,
    WriteContext,
)
from controller.rpc.request_fields import check_enums
from controller.rpc.rules.severity_checks import ReviewNeeded
from controller.rpc.rules.table import RuleCheck
from controller.rpc.template_checks import check_templates
from controller.sync.autonomy import is_autonomy_restricted
from federation.errors import AuthorityError, WrongState
from federation.state.state import FederationState
from souverix.v1.receipt_pb2 import WriteReceipt


async def write(
    replica: Replica,
    request: Any,
    caller: Caller,
    domain: str,
    resource: str,
    decide: Callable[[WriteContext], None],
    show: Callable[[Facts, Any], None] = lambda facts, reply: None,
    *,
    needs_authority: bool = True,
) -> Any:
    """Makes a write, here or at the master-of-record of `domain`, and returns the response to the request.

    `decide` drafts the events, and raises a core error to refuse the write. Then they must pass the rules of
    their kinds (`facts/rules.py`).

    `show` fills the response from the facts
    after the write. With `validate_only`, nothing is written: `show` gets the facts as they would be, and the response
    has no receipt, except to name conflicts that the write would close. Without `needs_authority`, the write is made
    here, whoever is the master-of-record. `resource` is named in the audit log.

    Raises core errors, journal errors, `ServiceError`, `ForwardedStatus`.
    """
    check_enums(request)
    await check_templates(request)
    reply, previewed = create_response(request), False
    reviews: dict[ReviewedRelease, str] = {}

    def decide_and_preview(context: WriteContext) -> None:
        nonlocal previewed
        context = context._replace(is_bound=is_autonomy_restricted(replica))
        check_rules = RuleCheck(replica, caller, request, context.proposal, reviews)
        decide(context._replace(check_rules=check_rules))
        check_rules(context)
        if request.validate_only:
            reply.Clear()  # The journal may decide again.
            show(context.proposal, reply)
            previewed = True

    result = await _execute(
        replica,
        reviews,
        WriteCall(
            caller=caller,
            method=method_for_request(request),
            request=request,
            domain=domain,
            resource=resource,
            needs_authority=needs_authority,
            decide=decide_and_preview,
            request_id=request.request_id,
            validate_only=request.validate_only,
            durable_at=request.durable_at,
        ),
    )
    if isinstance(result, ForwardedWriteResult):
        reply.ParseFromString(result.response)
        return reply
    if not previewed:
        show(replica.state, reply)
    _add_receipts(reply, result.receipt, is_preview=request.validate_only)
    return reply


def _add_receipts(reply: Any, receipt: WriteReceipt, *, is_preview: bool) -> None:
    """Copies a receipt into a reply, or into each item of a batch. An item lists only the conflicts that it closes."""
    closed = list(receipt.closed_conflicts)
    receipt.ClearField("closed_conflicts")
    for written in getattr(reply, "results", (reply,)):
        if not is_preview:
            written.receipt.CopyFrom(receipt)
        for conflict in closed:
            if written is reply or conflict.resource == written.name:
                written.receipt.closed_conflicts.append(conflict)


async def _execute(
    replica: Replica, reviews: dict[ReviewedRelease, str], call: WriteCall
) -> LocalWriteResult | ForwardedWriteResult:
    """Makes a write. Each repetition has reviewed at least one more of the releases that the request names."""
    while True:
        try:
            return await replica.writer.execute(call)
        except ReviewNeeded as needed:
            review = replica.release_review
            for release in needed.releases:
                reviews[release] = await review.why_refused(release) if review else ""


async def write_as_parent(
    replica: Replica,
    request: Any,
    caller: Caller,
    parent: str,
    resource: str,
    decide: Callable[[WriteContext], None],
    show: Callable[[Facts, Any], None] = lambda facts, reply: None,
) -> Any:
    """Makes a write that only the master-of-record of `parent` may make, such as one that revokes a controller.

    Like `write`, but an autonomous controller never takes its place: two must not decide differently about one domain.
    """

    def decide_as_master(context: WriteContext) -> None:
        if context.unconfirmed:
            master = replica.state.authority.records[parent].master_of_record
            raise AuthorityError(
                f"only the master-of-record of {parent} ({master}) may do this, and it cannot be reached now; retry "
                f"when the link is up, or transfer {parent} first",
                domain=parent,
                master_of_record=master,
            )
        decide(context)

    return await write(replica, request, caller, parent, resource, decide_as_master, show)


def generated_id(caller: Caller, request_id: str, digits: int, *more: object) -> str:
    """Returns an id of `digits` hex digits: derived from the `request_id`, or random without one.

    `more` distinguishes several ids of one request.
    """
    if not request_id:
        return secrets.token_hex(digits // 2)
    preimage = "\0".join(map(str, (caller.principal, request_id, *more)))
    return hashlib.sha256(preimage.encode()).hexdigest()[:digits]


def parent_of(state: FederationState, domain: str) -> str:
    """Returns the parent of a domain. Raises `WrongState` for the root."""
    record = state.authority.records.get(domain)
    if record is None or not record.parent:
        raise WrongState(
            f"no domain above {domain} is known here; ask the controller of the root", domain=domain
        )
    return record.parent
