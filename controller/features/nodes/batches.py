"""Batched node writes, in which each item succeeds or fails independently.

Items in the same domain are submitted together, so a batch of 500 items costs one commit, one signed checkpoint per
stream and one audit event. If the domain has another master-of-record, its items are forwarded together.

Each item has its own idempotency key, derived from the batch's request ID and the node ID. The key stays the same
regardless of how a retried batch is grouped or forwarded.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

from google.rpc import error_details_pb2

from controller.auth.caller import Caller
from controller.auth.methods import create_response, method_for_request
from controller.errors.exceptions import ForwardedStatus, ServiceError, partial_write
from controller.errors.status import error_to_status
from controller.features.nodes.writes import NodeWrite, prepare_create, prepare_update
from controller.fleet.named_fields import is_update
from controller.fleet.state_view import StateView
from controller.fleet.twin.node import compute_node_etag
from controller.replica.retrying_commits import split_submissions
from controller.replica.writes import (
    WriteContext,
    fill_positions,
    format_first_event_name,
    is_unchanged,
    item_request_id,
    require_same_request,
)
from controller.rpc.host import Host
from controller.rpc.request_fields import check_enums
from controller.rpc.services import ServicePart
from controller.rpc.template_checks import TemplateChecker
from controller.rpc.writes import may_report_unchanged, write
from federation.errors import FederationError, InvalidField, InvalidWrite
from federation.events.names import format_event_name
from federation.state.requests import request_digest
from souverix.v1 import node_pb2, receipt_pb2

#: Maximum number of items in one batch.
MAX_ITEMS = 500

#: Maximum total size of the items in one submission. Even with per-event overhead this is less than the maximum event
#: size, which leaves space for other writes in the same commit.
MAX_SUBMISSION_BYTES = 128 * 1024

#: (error, item) pairs for the items that this controller rejected.
_Rejections = list[tuple[FederationError, Any]]


class _BatchItem(NamedTuple):
    """One item of a batch, with its result."""

    change: NodeWrite
    result: node_pb2.NodeWriteResult


class NodeBatches(ServicePart):
    """Implements BatchCreateNodes and BatchUpdateNodes."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._record_rejection = host.local_calls.audit_denial

    async def batch_create_nodes(
        self, request: node_pb2.BatchCreateNodesRequest, caller: Caller
    ) -> node_pb2.BatchCreateNodesResponse:
        """Creates multiple nodes."""

        def prepare(index: int, item: Any) -> NodeWrite:
            return prepare_create(self._replica, item, caller, request.request_id, index)

        return await self._run_batch(request, caller, prepare)

    async def batch_update_nodes(
        self, request: node_pb2.BatchUpdateNodesRequest, caller: Caller
    ) -> node_pb2.BatchUpdateNodesResponse:
        """Updates the specs and desired states of multiple nodes."""

        def prepare(index: int, item: Any) -> NodeWrite:
            return prepare_update(self._replica, item, caller)

        return await self._run_batch(request, caller, prepare)

    async def _run_batch(self, request: Any, caller: Caller, prepare: Callable[[int, Any], NodeWrite]) -> Any:
        """Validates a batch, submits its items grouped by domain, and audits the rejected items."""
        if not 1 <= len(request.items) <= MAX_ITEMS:
            raise InvalidField("items", f"must contain 1 to {MAX_ITEMS} entries, got {len(request.items)}")
        reply = create_response(request)
        groups: dict[str, list[_BatchItem]] = {}
        rejections: _Rejections = []
        index_by_subject: dict[str, int] = {}
        for index, message in enumerate(request.items):
            result = reply.results.add()
            try:
                _check_item(message)
                change = prepare(index, message)
            except FederationError as error:
                result.status.CopyFrom(to_item_status(error))
                rejections.append((error, message))
                continue
            first_index = index_by_subject.setdefault(change.subject, index)
            if first_index != index:
                raise InvalidWrite(
                    f"items[{first_index}] and items[{index}] both refer to {change.subject}; a node may "
                    "appear only once in a batch",
                    field=f"items[{index}]",
                )
            groups.setdefault(change.domain, []).append(_BatchItem(change, result))
        submissions = [
            submission
            for group in groups.values()
            for submission in split_submissions(
                group, lambda item: item.change.request.ByteSize(), MAX_SUBMISSION_BYTES
            )
        ]
        self._replica.require_leader()  # A standby rejects the whole batch.
        is_atomic = len(submissions) == 1 or request.validate_only
        with nullcontext() if is_atomic else partial_write("the batch"):
            await asyncio.gather(*(self._submit(request, caller, submission, rejections) for submission in submissions))
        if not request.validate_only:
            method = method_for_request(request)
            await asyncio.gather(*(self._record_rejection(method, caller, *rejection) for rejection in rejections))
        return reply

    async def _submit(self, batch: Any, caller: Caller, items: list[_BatchItem], rejections: _Rejections) -> None:
        """Writes one domain's items, fills in their results, and appends rejected items to `rejections`."""
        template_checker = TemplateChecker()
        items = await _select_valid_templates(items, template_checker, rejections)
        if not items:
            return
        domain = items[0].change.domain
        request = batch
        if len(items) < len(batch.items):
            request = type(batch)(
                items=[item.change.request for item in items],
                request_id=batch.request_id,
                validate_only=batch.validate_only,
                durable_at=batch.durable_at,
            )
        method = method_for_request(request)
        request_ids = {
            change.subject: item_request_id(batch.request_id, change.subject.partition("/")[2])
            for change, _ in items
            if batch.request_id
        }
        errors: dict[str, FederationError] = {}
        first_events: dict[str, str] = {}
        retried_ids: dict[str, str] = {}
        unchanged: dict[str, bool] = {}

        def decide(context: WriteContext) -> None:
            # The journal may call this function again with a new proposal.
            errors.clear()
            retried_ids.clear()
            unchanged.clear()
            for change, _ in items:
                savepoint = context.proposal.mark()
                try:
                    if not batch.request_id:
                        unchanged[change.subject] = _decide_item(change, context)
                        continue
                    request_id = request_ids[change.subject]
                    digest = request_digest(method, change.request)
                    earlier_digest = context.proposal.earlier_request(context.principal, request_id)
                    if earlier_digest is None:
                        item_context = context._replace(request_id=request_id, request_digest=digest)
                        unchanged[change.subject] = _decide_item(change, item_context)
                        drafts = context.proposal.drafts_since(savepoint)
                        first_events[change.subject] = format_first_event_name(drafts)
                    else:
                        require_same_request(earlier_digest, batch.request_id, digest)
                        retried_ids[change.subject] = request_id
                except FederationError as error:
                    context.proposal.revert(savepoint)
                    errors[change.subject] = error

        def fill_reply(state_view: StateView, reply: Any) -> None:
            for change, _ in items:
                result = reply.results.add(name=change.subject)
                if change.subject in errors:
                    result.status.CopyFrom(to_item_status(errors[change.subject]))
                else:
                    result.status.SetInParent()
                    result.etag = compute_node_etag(state_view, domain, change.subject)

        first_subject = items[0].change.subject
        try:
            reply = await write(
                self._replica,
                request,
                caller,
                domain,
                first_subject if len(items) == 1 else f"domains/{domain}/nodes ({len(items)} items)",
                decide,
                fill_reply,
                template_checker=template_checker,
                item_request_ids=list(request_ids.values()),
            )
        except (FederationError, ServiceError, ForwardedStatus) as error:
            for item in items:
                _fail_item(item, error, rejections)
            return
        repeated_receipts: dict[str, receipt_pb2.WriteReceipt] = {}
        for (change, result), item_result in zip(items, reply.results, strict=True):
            result.CopyFrom(item_result)
            if change.subject in errors:
                result.ClearField("receipt")
                rejections.append((errors[change.subject], change.request))
            elif change.subject in retried_ids:
                result.receipt.CopyFrom(self._get_earlier_receipt(caller, retried_ids[change.subject]))
                repeated_receipts[retried_ids[change.subject]] = result.receipt
            elif result.receipt.event and change.subject in first_events:
                result.receipt.event = first_events[change.subject]
            if unchanged.get(change.subject):
                result.receipt.unchanged = True
        await self._replica.writer.complete_repeated_receipts(caller.principal, repeated_receipts)
        for change, result in items:
            if result.receipt.unchanged:
                result.receipt.unchanged = may_report_unchanged(change.request, caller)

    def _get_earlier_receipt(self, caller: Caller, request_id: str) -> receipt_pb2.WriteReceipt:
        """Returns the receipt for an item that was already written by an earlier batch with the same request ID."""
        state = self._replica.state
        outcome = state.requests.get((caller.principal, request_id))
        receipt = receipt_pb2.WriteReceipt(repeated_request=True)
        if outcome is not None:
            receipt.domain = outcome.stream.domain
            receipt.controller, receipt.incarnation = outcome.stream.origin
            receipt.event = format_event_name(outcome.stream, outcome.sequence)
            fill_positions(receipt, state.get_positions(outcome.stream, outcome.offset))
            receipt.commit_offset = outcome.offset
            receipt.durable_at.append(self._replica.config.controller.domain)
        return receipt


async def _select_valid_templates(
    items: list[_BatchItem], checker: TemplateChecker, rejections: _Rejections
) -> list[_BatchItem]:
    """Returns the items whose templates are valid, and fails the others."""
    valid_items = []
    for index, item in enumerate(items):
        try:
            await checker.check(item.change.request)
        except InvalidWrite as error:
            _fail_item(item, error, rejections)
        except ServiceError as error:
            # The renderer has failed, and every further attempt could take as long as its timeout.
            for unchecked_item in items[index:]:
                _fail_item(unchecked_item, error, rejections)
            break
        else:
            valid_items.append(item)
    return valid_items


def _fail_item(item: _BatchItem, error: Exception, rejections: _Rejections) -> None:
    """Sets an item's result to `error`, and appends the item to `rejections` if this controller has rejected it."""
    item.result.status.CopyFrom(to_item_status(error))
    item.result.name = item.change.subject
    if isinstance(error, FederationError):
        rejections.append((error, item.change.request))


def _decide_item(change: NodeWrite, context: WriteContext) -> bool:
    """Adds one batch item's write to the proposed commit, checks it, and returns whether it changes nothing."""
    savepoint = context.proposal.mark()
    # The item's update mask says which fields `apply` declares.
    context = context._replace(author=context.author and context.author._replace(request=change.request))
    change.decide(context)
    if context.check_rules is not None:
        context.check_rules(context, savepoint)
    context.check_skew(savepoint)
    return is_update(change.request) and is_unchanged(write for _, write in context.proposal.drafts_since(savepoint))


def _check_item(item: Any) -> None:
    """Raises `InvalidWrite` if an item has an invalid enum value or sets a batch-level field."""
    check_enums(item)
    for field in ("validate_only", "request_id", "durable_at"):
        if getattr(item, field):
            raise InvalidField(field, "cannot be set on an item; set it on the batch instead")


def to_item_status(error: BaseException) -> node_pb2.ItemStatus:
    """Converts an error to the status that a separate RPC for the item would have returned."""
    status = error_to_status(error)
    item = node_pb2.ItemStatus(code=status.code, message=status.message)
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            item.reason = info.reason
            item.metadata.update(info.metadata)
    return item
