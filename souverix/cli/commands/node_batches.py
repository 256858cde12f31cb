"""Reads and writes many nodes with few RPCs, for `diff` and `apply`.

Each node gets the same result as from an RPC of its own. Whatever a list or batch leaves open is sent separately.
"""

import json
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from google.rpc import error_details_pb2, status_pb2

from souverix.cli.connection import conflict_notices
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.client import MAX_BACKOFF_S
from souverix.client.errors import ApiError
from souverix.settings.config_files import FILES_KEY
from souverix.v1 import access_pb2, node_pb2
from souverix.v1.receipt_pb2 import WriteReceipt

#: Fewer nodes are read one by one, because the queries of `prefetch_nodes` would save little.
MIN_PREFETCHED_NODES = 10

#: A filter with this many IDs of the maximum length stays within the limit of 4,096 bytes.
MAX_IDS_PER_FILTER = 50

#: The limits of a batch. They are below the API's, because a batch has only one audit entry to describe its changes.
MAX_BATCH_NODES = 100
MAX_BATCH_BYTES = 64 * 1024

_BATCH_REQUESTS: dict[type, Any] = {
    node_pb2.CreateNodeRequest: node_pb2.BatchCreateNodesRequest,
    node_pb2.UpdateNodeRequest: node_pb2.BatchUpdateNodesRequest,
}
_STATUS_CODES = {code.value[0]: code for code in StatusCode}

#: The errors of a list that concern its domain or IDs. GetNode then reports them for the right node, if they matter.
_INCONCLUSIVE_CODES = (StatusCode.INVALID_ARGUMENT, StatusCode.NOT_FOUND, StatusCode.PERMISSION_DENIED)


def prefetch_nodes(session: Session, declared_nodes: Sequence[node_pb2.Node]) -> dict[str, node_pb2.Node | None]:
    """Returns the declarable fields of nodes by name, or None for a node whose ID has never been used.

    The result omits the nodes that need GetNode, such as those that were deleted or are not in their declared domain.

    Raises:
        ApiError: If the controller fails to list nodes.
    """
    if len(declared_nodes) < MIN_PREFETCHED_NODES:
        return {}
    ids_by_domain = defaultdict(list)
    for node in declared_nodes:
        ids_by_domain[node.domain].append(node.name.removeprefix("nodes/"))
    nodes: dict[str, node_pb2.Node | None] = {
        node.name: node
        for domain, domain_ids in ids_by_domain.items()
        for ids in _split(domain_ids, MAX_IDS_PER_FILTER)
        for node in _list_nodes(session, domain, ids) or ()
    }
    unlisted_names = [node.name for node in declared_nodes if node.name not in nodes]
    return nodes | dict.fromkeys(_find_unused_names(session, unlisted_names))


def is_absent_from_domain(session: Session, node: node_pb2.Node) -> bool:
    """Returns whether the caller may read a node's declared domain, and the node is not there. Raises `ApiError`."""
    listed_nodes = _list_nodes(session, node.domain, [node.name.removeprefix("nodes/")]) if node.domain else None
    return listed_nodes is not None and not listed_nodes


def _list_nodes(session: Session, domain: str, ids: Sequence[str]) -> Sequence[node_pb2.Node] | None:
    """Returns the nodes in `domain` that have one of `ids`, or None if the list is inconclusive."""
    request = node_pb2.ListNodesRequest(
        domain=domain,
        filter=" OR ".join(f"id = {json.dumps(node_id)}" for node_id in ids),
        read_mask={"paths": ["name", "id", "domain", "etag", "apply_status", "spec", "desired_state"]},
    )
    try:
        return session.connection.fetch_all(request).nodes
    except ApiError as error:
        if error.code not in _INCONCLUSIVE_CODES:
            raise
        return None


def _find_unused_names(session: Session, names: Sequence[str]) -> Iterator[str]:
    """Yields the node names that are known never to have been used.

    A list does not show deleted nodes, but a dry run fails to create them. The dry run is for the controller's own
    domain, because a declared domain may not exist yet, or have a master-of-record that knows fewer nodes.
    """
    if len(names) < MIN_PREFETCHED_NODES:
        return
    with suppress(ApiError):  # A dry run needs a leader, but `diff` must work without one.
        # Ask first, because a denied dry run would be audited.
        access_request = access_pb2.CheckAccessRequest(method="souverix.v1.NodeService/BatchCreateNodes")
        if not session.connection.call(access_request).allowed:
            return
        for batch_names in _split(names, MAX_BATCH_NODES):
            items = [node_pb2.CreateNodeRequest(node_id=name.removeprefix("nodes/")) for name in batch_names]
            reply = session.connection.call(node_pb2.BatchCreateNodesRequest(items=items, validate_only=True))
            unused_names = [result.name for result in reply.results if not result.status.code]
            if not unused_names:  # The master-of-record may be unreachable, so do not wait for it again.
                return
            yield from unused_names


def _split[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


class BatchingWriter:
    """Sends write requests. The first request for a node also sends the others of its batch, and keeps their outcomes.

    Args:
        session: The CLI session.
        node_writes: The domain and the CreateNode or UpdateNode request of each node that is going to be written.
            These writes must not depend on each other, or on any write that is sent between them.
    """

    def __init__(self, session: Session, node_writes: Iterable[tuple[str, Any]]) -> None:
        self._session = session
        self._batches = {_get_node_name(item): batch for batch in _build_batches(node_writes) for item in batch}
        self._outcomes: dict[str, WriteReceipt | ApiError] = {}

    def write(self, request: Any) -> WriteReceipt:
        """Returns the receipt for any write request. Raises `ClientError` if that write fails."""
        name = _get_node_name(request) if type(request) in _BATCH_REQUESTS else ""
        if batch := self._batches.get(name):
            names = [_get_node_name(item) for item in batch]
            for batched_name in names:
                del self._batches[batched_name]
            self._outcomes.update(zip(names, self._send_batch(batch), strict=False))
        outcome: WriteReceipt | ApiError | None = self._outcomes.pop(name, None)
        if outcome is None:
            outcome = self._session.connection.call(request).receipt
        if isinstance(outcome, ApiError):
            raise outcome
        return outcome

    def _send_batch(self, items: Sequence[Any]) -> list[WriteReceipt | ApiError]:
        """Returns the outcome of each item, or no outcomes if the items must be sent separately."""
        request = _BATCH_REQUESTS[type(items[0])](items=items, request_id=uuid.uuid4().hex)
        try:
            outcomes = self._call(request)
        except ApiError as error:
            # A single item can cause a rejection, such as a node that has just moved out of the caller's domains.
            return [error] * len(items) if error.outcome_unknown or error.is_retryable_elsewhere else []
        # The client retries only failed RPCs, but a failure to reach the master-of-record is reported for each item.
        deadline_s = time.monotonic() + self._session.connection.context.retry_for_s
        latest_outcomes = outcomes
        while any(map(_is_transient, latest_outcomes)) and time.monotonic() + MAX_BACKOFF_S < deadline_s:
            time.sleep(MAX_BACKOFF_S)
            try:
                latest_outcomes = self._call(request)
            except ApiError as error:
                latest_outcomes = [error] * len(items)
            outcomes = list(map(_combine_attempts, outcomes, latest_outcomes, strict=False))
        return outcomes

    def _call(self, request: Any) -> list[WriteReceipt | ApiError]:
        """Sends a batch request, and returns the outcome of each item. Raises `ApiError` if the RPC fails."""
        connection = self._session.connection
        method = f"/souverix.v1.NodeService/{request.DESCRIPTOR.name.removesuffix('Request')}"
        results = connection.call(request).results
        if len(results) != len(request.items):
            message = f"the response has {len(results)} results for {len(request.items)} nodes"
            raise ApiError(StatusCode.INTERNAL, message, method, connection.address)
        for result in results:
            for notice in conflict_notices(request, result):
                self._session.output.warn(notice)
        return [
            to_api_error(result.status, method, connection.address) if result.status.code else result.receipt
            for result in results
        ]


def _build_batches(node_writes: Iterable[tuple[str, Any]]) -> Iterator[list[Any]]:
    """Groups requests into batches of at least two.

    A batch covers one domain, so that a denied or unreachable domain does not affect the nodes of the others.
    """
    batches: dict[tuple[str, type], list[list[Any]]] = defaultdict(lambda: [[]])
    sizes_bytes: dict[tuple[str, type], int] = defaultdict(int)
    for domain, request in node_writes:
        content, key = request.SerializeToString(), (domain, type(request))
        # The controller compiles templates in child processes, one at a time, so a batch of them could time out.
        if FILES_KEY.encode() in content:
            continue
        if len(batches[key][-1]) == MAX_BATCH_NODES or sizes_bytes[key] + len(content) > MAX_BATCH_BYTES:
            batches[key].append([])
            sizes_bytes[key] = 0
        batches[key][-1].append(request)
        sizes_bytes[key] += len(content)
    return (batch for domain_batches in batches.values() for batch in domain_batches if len(batch) > 1)


def _get_node_name(request: Any) -> str:
    return f"nodes/{request.node_id}" if isinstance(request, node_pb2.CreateNodeRequest) else str(request.node.name)


def to_api_error(item_status: node_pb2.ItemStatus, method: str, address: str) -> ApiError:
    """Returns the error that a separate RPC for the item would have raised."""
    status = status_pb2.Status()
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=item_status.reason, metadata=item_status.metadata))
    code = _STATUS_CODES.get(item_status.code, StatusCode.UNKNOWN)
    return ApiError(code, item_status.message, method, address, status.SerializeToString())


def _is_transient(outcome: WriteReceipt | ApiError) -> bool:
    return isinstance(outcome, ApiError) and outcome.is_retryable_elsewhere


def _combine_attempts(earlier: WriteReceipt | ApiError, later: WriteReceipt | ApiError) -> WriteReceipt | ApiError:
    """Returns an item's outcome after a retry. A failed retry does not prove that an earlier attempt had no effect."""
    if isinstance(earlier, ApiError) and not (earlier.outcome_unknown and isinstance(later, ApiError)):
        return later
    return earlier
