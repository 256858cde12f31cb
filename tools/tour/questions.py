"""The requests that the steps make to controllers, through the public API only."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from typing import Any

from google.protobuf import struct_pb2
from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.v1 import (
    audit_pb2,
    command_pb2,
    conflict_pb2,
    connectivity_pb2,
    controller_pb2,
    domain_pb2,
    node_pb2,
    policy_pb2,
    stream_pb2,
)
from tools.tour.stage import StepFailed

#: Entries in a page of the audit log: enough for one step.
AUDIT_PAGE = 1000


def document_of(struct: struct_pb2.Struct) -> dict[str, Any]:
    """Converts a document to Python values."""
    document: dict[str, Any] = MessageToDict(struct)
    return document


async def fetch_status(client: AsyncClient) -> controller_pb2.GetStatusResponse:
    """Returns a replica's status, without retrying."""
    return await client.call(controller_pb2.GetStatusRequest())


async def fetch_domains(client: AsyncClient) -> list[domain_pb2.Domain]:
    """All domains, parents first, as a controller knows them."""
    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    reply = await client.call(request)
    return list(reply.domains)


async def fetch_peers(client: AsyncClient) -> dict[str, controller_pb2.Peer]:
    """A controller's links, by the peer's id."""
    reply = await client.call(controller_pb2.ListPeersRequest())
    return {peer.controller: peer for peer in reply.peers}


def count_unacknowledged(lag: connectivity_pb2.ReplicationLag) -> int:
    """Number of events that a peer has not acknowledged, of all kinds."""
    return sum(count for _, count in lag.backlog.ListFields())


async def count_received(client: AsyncClient, domain: str) -> dict[tuple[str, int], int]:
    """Number of events in a domain's replicated streams that a controller has, by (controller, lane)."""
    reply = await client.call(controller_pb2.ListStreamsRequest(domain=domain))
    return {
        (status.stream.controller, status.stream.lane): status.received
        for status in reply.streams
        if status.stream.lane != stream_pb2.LANE_LOCAL
    }


async def fetch_node(client: AsyncClient, node: str) -> node_pb2.Node:
    """A node, as a controller knows it."""
    reply = await client.call(node_pb2.GetNodeRequest(name=f"nodes/{node}"))
    return reply.node


async def as_of(client: AsyncClient, domain: str) -> Timestamp:
    """The time up to which a controller knows the events of a domain."""
    reply = await client.call(node_pb2.ListNodesRequest(domain=domain, page_size=1))
    return reply.as_of_time


async def download(client: AsyncClient, digest: str) -> bytes:
    """Downloads a blob and checks its digest. Raises `ApiError`, `StepFailed`."""
    content = bytearray()
    async for piece in client.stream(node_pb2.DownloadBlobRequest(digest=digest)):
        content += piece.data
    actual_digest = "sha256:" + hashlib.sha256(content).hexdigest()
    if actual_digest != digest:
        raise StepFailed(f"downloaded blob has digest {actual_digest}, expected {digest}")
    return bytes(content)


async def fetch_policy(client: AsyncClient, name: str) -> policy_pb2.Policy:
    """A policy, as a controller knows it."""
    reply = await client.call(policy_pb2.GetPolicyRequest(name=name))
    return reply.policy


async def issue_command(
    client: AsyncClient, targets: command_pb2.Targets, action: command_pb2.Action, request_id: str
) -> command_pb2.Command:
    """Issues a command and returns it. `request_id` is the idempotency key."""
    reply = await client.call(command_pb2.IssueCommandRequest(targets=targets, action=action, request_id=request_id))
    return reply.command


async def watch_command(client: AsyncClient, name: str) -> AsyncIterator[int]:
    """Yields how many targets of a command have finished, after each change, until all have."""
    finished: set[str] = set()
    async for step in client.stream(command_pb2.WatchDeliveriesRequest(name=name)):
        if step.changed.state > command_pb2.DELIVERY_STATE_DISPATCHED:
            finished.add(step.changed.node)
        yield len(finished)


async def fetch_deliveries(client: AsyncClient, name: str) -> list[command_pb2.Delivery]:
    """Returns a command's delivery to each target. Raises `ApiError` while the command is unknown."""
    reply = await client.call(command_pb2.ListDeliveriesRequest(name=name))
    return list(reply.deliveries)


async def fetch_conflicts(client: AsyncClient, domain: str) -> list[conflict_pb2.Conflict]:
    """Open conflicts of a domain, newest first."""
    reply = await client.call(
        conflict_pb2.ListConflictsRequest(domain=domain, states=[conflict_pb2.CONFLICT_STATE_OPEN])
    )
    return list(reply.conflicts)


async def fetch_denials(client: AsyncClient, domain: str) -> list[audit_pb2.AuditRecord]:
    """Returns the latest denials in a domain's audit log, newest first."""
    reply = await client.call(audit_pb2.ListAuditEntriesRequest(domain=domain, outcome=audit_pb2.AUDIT_OUTCOME_DENIED))
    return [entry.record for entry in reply.entries]


async def fetch_audit_records(client: AsyncClient, domain: str, resource: str) -> list[audit_pb2.AuditRecord]:
    """All audit records of a resource that a controller has, newest first."""
    records: list[audit_pb2.AuditRecord] = []
    token = ""
    while True:
        reply = await client.call(
            audit_pb2.ListAuditEntriesRequest(domain=domain, resource=resource, page_size=AUDIT_PAGE, page_token=token)
        )
        records += [entry.record for entry in reply.entries]
        token = reply.next_page_token
        if not token:
            return records
