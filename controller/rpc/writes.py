"""The write path shared by all services, from a validated request to its response."""

import hashlib
import secrets
from collections.abc import Callable, Sequence
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import create_response, method_for_request
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.named_fields import is_update
from controller.fleet.state_view import StateView
from controller.replica.replica import Replica
from controller.replica.writes import ForwardedWriteResult, LocalWriteResult, WriteCall, WriteContext
from controller.rpc.admission.key_checks import KeysUnprotected
from controller.rpc.admission.severity_checks import ReviewNeeded
from controller.rpc.admission.table import AdmissionChecker
from controller.rpc.request_fields import check_enums, check_selections
from controller.rpc.template_checks import TemplateChecker
from controller.sync.autonomy import is_autonomy_restricted
from federation.errors import AuthorityError, WrongState
from federation.state.state import FederationState
from souverix.v1 import node_pb2, policy_pb2
from souverix.v1.receipt_pb2 import WriteReceipt

#: The requests that can give a node its first configuration. Their handlers have no effect besides their events.
_DECLARING_REQUESTS = (
    policy_pb2.CreatePolicyRequest,
    policy_pb2.UpdatePolicyRequest,
    node_pb2.UpdateNodeRequest,
    node_pb2.MoveNodeRequest,
)


async def write(
    replica: Replica,
    request: Any,
    caller: Caller,
    domain: str,
    resource: str,
    decide: Callable[[WriteContext], None],
    fill_response: Callable[[StateView, Any], None] = lambda state_view, reply: None,
    *,
    needs_authority: bool = True,
    template_checker: TemplateChecker | None = None,
    item_request_ids: Sequence[str] = (),
) -> Any:
    """Commits a write locally or forwards it to the master-of-record, and returns the response.

    If the request sets `validate_only`, nothing is committed. The response then shows the would-be result, and its
    receipt says only which conflicts the write would close, and whether it would change nothing.

    Args:
        replica: The replica that received the request.
        request: The API request.
        caller: The authenticated caller.
        domain: The domain whose master-of-record decides the write.
        resource: The resource name for the audit log.
        decide: Drafts the events, or raises a `FederationError` to reject the write. The events must then pass the
            admission rules in `admission/table.py`.
        fill_response: Populates the response from the state after the write.
        needs_authority: If False, the write is committed locally, regardless of the master-of-record.
        template_checker: The checker that has already seen parts of the request, if any.
        item_request_ids: For a batch that has a request ID, the request IDs of its items.

    Raises:
        FederationError: If the write is rejected.
        JournalError: If this replica is not the leader, is overloaded, or cannot determine the outcome.
        ServiceError: If the write cannot be checked or forwarded.
        ForwardedStatus: If the master-of-record returned an error.
    """
    check_enums(request)
    check_selections(request)
    await (template_checker or TemplateChecker()).check(request)
    reply, previewed = create_response(request), False
    reviews: dict[ReviewedRelease, str] = {}

    def decide_and_preview(context: WriteContext) -> None:
        nonlocal previewed
        is_restricted = not context.assumes_link_up and is_autonomy_restricted(replica)
        context = context._replace(is_autonomy_restricted=is_restricted)
        check_rules = AdmissionChecker(replica, caller, request, context.proposal, reviews, context.memoized_checks)
        decide(context._replace(check_rules=check_rules))
        check_rules(context)
        if request.validate_only:
            reply.Clear()  # The journal may rerun the decision.
            if not replica.is_dry_run:
                fill_response(context.proposal, reply)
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
            item_request_ids=item_request_ids,
            newer_errors=(KeysUnprotected,) if isinstance(request, _DECLARING_REQUESTS) else (),
        ),
    )
    if isinstance(result, ForwardedWriteResult):
        reply.ParseFromString(result.response)
    else:
        if not previewed:
            fill_response(replica.state, reply)
        _add_receipts(reply, result.receipt, is_preview=request.validate_only)
    if hasattr(reply, "receipt") and reply.receipt.unchanged:
        reply.receipt.unchanged = may_report_unchanged(request, caller)
    return reply


def may_report_unchanged(request: Any, caller: Caller) -> bool:
    """Returns whether the receipt for a request can have `unchanged`.

    Only an update can. The CLI and console of release 0.1.0 would warn about the field, and ask for an upgrade.
    """
    return is_update(request) and not caller.is_first_release_cli


def _add_receipts(reply: Any, receipt: WriteReceipt, *, is_preview: bool) -> None:
    """Copies a receipt into a reply, or into each item of a batch. An item lists only the conflicts that it closes."""
    closed_conflicts = list(receipt.closed_conflicts)
    receipt.ClearField("closed_conflicts")
    for result in getattr(reply, "results", (reply,)):
        if not is_preview:
            result.receipt.CopyFrom(receipt)
        elif receipt.unchanged:
            result.receipt.unchanged = True
        for conflict in closed_conflicts:
            if result is reply or conflict.resource == result.name:
                result.receipt.closed_conflicts.append(conflict)


async def _execute(
    replica: Replica, reviews: dict[ReviewedRelease, str], call: WriteCall
) -> LocalWriteResult | ForwardedWriteResult:
    """Executes a write. If it needs vulnerability reviews, runs them and retries the write."""
    while True:
        try:
            return await replica.writer.execute(call)
        except ReviewNeeded as review_request:
            reviewer = replica.release_review
            for release in review_request.releases:
                reviews[release] = await reviewer.rejection_reason(release, replica.state) if reviewer else ""


async def write_as_parent(
    replica: Replica,
    request: Any,
    caller: Caller,
    parent: str,
    resource: str,
    decide: Callable[[WriteContext], None],
    fill_response: Callable[[StateView, Any], None] = lambda state_view, reply: None,
) -> Any:
    """Performs a write that is reserved for the master-of-record of `parent`, such as revoking a controller.

    Unlike `write`, this never falls back to autonomy, because two controllers must not make conflicting decisions about
    the same domain.
    """

    def decide_with_authority(context: WriteContext) -> None:
        if context.unconfirmed:
            master_of_record = replica.state.authority.records[parent].master_of_record
            raise AuthorityError(
                f"this operation requires the master-of-record of {parent} ({master_of_record}), which is "
                f"unreachable; retry when the link is up, or first transfer authority over {parent}",
                domain=parent,
                master_of_record=master_of_record,
            )
        decide(context)

    return await write(replica, request, caller, parent, resource, decide_with_authority, fill_response)


def generate_id(caller: Caller, request_id: str, digits: int, *discriminators: object) -> str:
    """Returns an ID of `digits` hex digits, derived from `request_id` if it is set and random otherwise.

    `discriminators` distinguish multiple IDs generated for the same request.
    """
    if not request_id:
        return secrets.token_hex(digits // 2)
    preimage = "\0".join(map(str, (caller.principal, request_id, *discriminators)))
    return hashlib.sha256(preimage.encode()).hexdigest()[:digits]


def require_parent(state: FederationState, domain: str) -> str:
    """Returns a domain's parent. Raises `WrongState` for the root domain or an unknown domain."""
    record = state.authority.records.get(domain)
    if record is None or not record.parent:
        raise WrongState(
            f"domain {domain} has no parent known to this controller; send the request to the root controller",
            domain=domain,
        )
    return record.parent
