"""Batches of node writes. Each item succeeds or fails separately.

Items of one domain are decided in one submission. So a batch of 500 items costs one
commit, one signed checkpoint per stream and one audit event. Items of a domain with another master-of-record are
forwarded together.

Each item has its own idempotency key, made from the batch's request_id and the node's id. The key stays valid however a
repeated batch is grouped or forwarded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

from google.rpc import error_details_pb2

from controller.auth.caller import Caller
from controller.auth.methods import create_response, method_for_request
from controller.errors.exceptions import ForwardedStatus, ServiceError, partial_write
from controller.errors.status import error_to_status
from controller.features.nodes.writes import NodeWrite, creation_of, update_of
from controller.fleet.facts import Facts
from controller.fleet.twin.node import node_etag
from controller.replica.retrying_commits import split_submissions
from controller.replica.writes import (
    WriteContext,
    fill_positions,
    item_request_id,
    require_same_request,
)
from controller.rpc.host import Host
from controller.rpc.request_fields import check_enums
from controller.rpc.services import ServicePart
from controller.rpc.writes import write
from federation.errors import FederationError, InvalidField, InvalidWrite
from federation.state.requests import request_digest
from souverix.v1 import node_pb2, receipt_pb2

#: Maximum number of items in one batch.
MAX_ITEMS = 500

#: Maximum bytes of items in one submission. With the overhead of each event, this is less than one event of maximum
#: size takes in a commit, so other writes fit beside it.
MAX_SUBMISSION_BYTES = 128 * 1024

#: The items that this controller has refused, each after its error.
_Refusals = list[tuple[FederationError, Any]]


class _Item(NamedTuple):
    """One item of a batch, with its result."""

    change: NodeWrite
    result: node_pb2.NodeWriteResult


class NodeBatches(ServicePart):
    """The batch writes of one replica."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._note_refusal = host.local_calls.note_refusal

    async def batch_create_nodes(
        self, request: node_pb2.BatchCreateNodesRequest, caller: Caller
    ) -> node_pb2.BatchCreateNodesResponse:
        """Registers many nodes."""

        def read(number: int, item: Any) -> NodeWrite:
            return creation_of(self._replica, item, caller, request.request_id, number)

        return await self._run(request, caller, read)

    async def batch_update_nodes(
        self, request: node_pb2.BatchUpdateNodesRequest, caller: Caller
    ) -> node_pb2.BatchUpdateNodesResponse:
        """Changes the descriptions and the desired states of many nodes."""

        def read(number: int, item: Any) -> NodeWrite:
            return update_of(self._replica, item, caller)

        return await self._run(request, caller, read)

    async def _run(
        self, request: Any, caller: Caller, read: Callable[[int, Any], NodeWrite]
    ) -> Any:
        if not 1 <= len(request.items) <= MAX_ITEMS:
            raise InvalidField(
                "items", f"holds {len(request.items)} items; a batch has 1 to {MAX_ITEMS}"
            )
        reply = create_response(request)
        groups: dict[str, list[_Item]] = {}
        refusals: _Refusals = []
        first_of: dict[str, int] = {}
        for number, message in enumerate(request.items):
            result = reply.results.add()
            try:
                _check_item(message)
                change = read(number, message)
            except FederationError as error:
                result.status.CopyFrom(status_of_item(error))
                refusals.append((error, message))
                continue
            first = first_of.setdefault(change.subject, number)
            if first != number:
                raise InvalidWrite(
                    f"items[{first}] and items[{number}] both name {change.subject}; a node may be named once in a "
                    "batch",
                    field=f"items[{number}]",
                )
            groups.setdefault(change.domain, []).append(_Item(change, result))
        parts = [
            part
            for group in groups.values()
            for part in split_submissions(
                group, lambda item: item.change.request.ByteSize(), MAX_SUBMISSION_BYTES
            )
        ]
        self._replica.require_leader()  # A standby rejects the whole batch.
        is_atomic = len(parts) == 1 or request.validate_only
        with nullcontext() if is_atomic else partial_write("the batch"):
            await asyncio.gather(*(self._submit(request, caller, part, refusals) for part in parts))
        if not request.validate_only:
            method = method_for_request(request)
            await asyncio.gather(*(self._note_refusal(method, caller, *each) for each in refusals))
        return reply

    async def _submit(
        self, batch: Any, caller: Caller, items: list[_Item], refusals: _Refusals
    ) -> None:
        """Writes items of one domain, fills their results, and adds to `refusals`."""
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
        refused: dict[str, FederationError] = {}
        repeated: dict[str, str] = {}

        def decide(context: WriteContext) -> None:
            # The journal may decide again, on another proposal.
            refused.clear()
            repeated.clear()
            for change, _ in items:
                mark = context.proposal.mark()
                try:
                    if not batch.request_id:
                        _decide_item(change, context)
                        continue
                    id_ = item_request_id(batch.request_id, change.subject.partition("/")[2])
                    digest = request_digest(method, change.request)
                    earlier = context.proposal.earlier_request(context.principal, id_)
                    if earlier is None:
                        _decide_item(
                            change, context._replace(request_id=id_, request_digest=digest)
                        )
                    else:
                        require_same_request(earlier, batch.request_id, digest)
                        repeated[change.subject] = id_
                except FederationError as error:
                    context.proposal.revert(mark)
                    refused[change.subject] = error

        def show(facts: Facts, reply: Any) -> None:
            for change, _ in items:
                result = reply.results.add(name=change.subject)
                if change.subject in refused:
                    result.status.CopyFrom(status_of_item(refused[change.subject]))
                else:
                    result.status.SetInParent()
                    result.etag = node_etag(facts, domain, change.subject)

        first_subject = items[0].change.subject
        try:
            reply = await write(
                self._replica,
                request,
                caller,
                domain,
                first_subject
                if len(items) == 1
                else f"domains/{domain}/nodes ({len(items)} items)",
                decide,
                show,
            )
        except (FederationError, ServiceError, ForwardedStatus) as error:
            for change, result in items:
                result.status.CopyFrom(status_of_item(error))
                result.name = change.subject
                if isinstance(error, FederationError):
                    refusals.append((error, change.request))
            return
        for (change, result), item_result in zip(items, reply.results, strict=True):
            result.CopyFrom(item_result)
            if change.subject in refused:
                result.ClearField("receipt")
                refusals.append((refused[change.subject], change.request))
            elif change.subject in repeated:
                result.receipt.CopyFrom(self._earlier_receipt(caller, repeated[change.subject]))

    def _earlier_receipt(self, caller: Caller, request_id: str) -> receipt_pb2.WriteReceipt:
        """Returns the receipt of an item that an earlier batch with the same request_id wrote."""
        state = self._replica.state
        outcome = state.requests.get((caller.principal, request_id))
        receipt = receipt_pb2.WriteReceipt(repeated_request=True)
        if outcome is not None:
            receipt.domain = outcome.stream.domain
            receipt.controller, receipt.incarnation = outcome.stream.origin
            fill_positions(receipt, state.positions_at(outcome.stream, outcome.offset))
            receipt.commit_offset = outcome.offset
            receipt.durable_at.append(self._replica.config.controller.domain)
        return receipt


def _decide_item(change: NodeWrite, context: WriteContext) -> None:
    change.decide(context)
    if context.check_rules is not None:
        context.check_rules(context)


def _check_item(item: Any) -> None:
    """Raises `InvalidWrite` if an item has an invalid enum, or sets a field that only counts for the whole batch."""
    check_enums(item)
    for field in ("validate_only", "request_id", "durable_at"):
        if getattr(item, field):
            raise InvalidField(field, "is set in an item; set it in the batch, for all items")


def status_of_item(error: BaseException) -> node_pb2.ItemStatus:
    """Returns the status that a separate call for the item would have had."""
    status = error_to_status(error)
    item = node_pb2.ItemStatus(code=status.code, message=status.message)
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            item.reason = info.reason
            item.metadata.update(info.metadata)
    return item
