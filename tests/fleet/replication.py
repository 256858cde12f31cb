"""Writes sample data through the API, and inspects how far it has replicated. Policies are named `DOMAIN/ID`."""

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.v1 import audit_pb2, conflict_pb2, controller_pb2, node_pb2, policy_pb2, stream_pb2
from tests.fleet.fleet import Controller
from tests.support.clock import Clock
from tools.lab.channels import open_channel
from tools.lab.clients import error_reason
from tools.lab.stubs import Stub


def create_policy(at: Controller, name: str, version: str = "v1", **fields: Any) -> Any:
    """Creates a policy that holds only a version label, and returns the response."""
    domain, policy_id = name.split("/")
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id=policy_id, spec={"version": version}, **fields)
    return at.api.CreatePolicy(request)


def update_policy(at: Controller, name: str, version: str, etag: str = "") -> Any:
    """Changes a policy's version label, and returns the response."""
    domain, policy_id = name.split("/")
    policy = policy_pb2.Policy(name=f"domains/{domain}/policies/{policy_id}", spec={"version": version}, etag=etag)
    return at.api.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy))


def policy_versions(at: Controller, domain: str) -> dict[str, str]:
    """Returns the version label of each policy in a domain, by policy ID."""
    response = at.api.ListPolicies(policy_pb2.ListPoliciesRequest(domain=domain, page_size=1000))
    return {policy.id: policy.spec.version for policy in response.policies}


def create_nodes(at: Controller, prefix: str, count: int) -> None:
    """Creates nodes without agents in the controller's own domain, in one batch."""
    items = [node_pb2.CreateNodeRequest(node_id=f"{prefix}-{number}") for number in range(count)]
    response = at.api.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))
    assert [result.status.code for result in response.results] == [0] * count


def only_peer(at: Controller) -> controller_pb2.Peer:
    """Returns the link status of a controller that has exactly one peer."""
    reply: controller_pb2.ListPeersResponse = at.api.ListPeers(controller_pb2.ListPeersRequest())
    [peer] = reply.peers
    return peer


def count_unacknowledged(at: Controller) -> int:
    """Returns the number of events that the controller's only peer has not acknowledged."""
    return sum(count for _, count in only_peer(at).lag.backlog.ListFields())


def stream_heads(at: Controller, domain: str, *, audit: bool = True) -> dict[str, tuple[int, str]]:
    """Returns the length and chain hash of each replicated stream in a domain, optionally without the audit lane."""
    return {
        str(status.stream): (status.received, status.chain_hash)
        for status in at.api.ListStreams(controller_pb2.ListStreamsRequest(domain=domain)).streams
        if status.stream.lane != stream_pb2.LANE_LOCAL and (audit or status.stream.lane != stream_pb2.LANE_AUDIT)
    }


def get_incarnation(at: Controller) -> str:
    """Returns the controller's incarnation, which increases whenever it has to abandon its streams."""
    return str(at.api.GetStatus(controller_pb2.GetStatusRequest()).incarnation)


def count_incarnations(at: Controller) -> int:
    """Returns the number of incarnations in which the controller has written, including the current one."""
    rows = at.api.ListStreams(controller_pb2.ListStreamsRequest()).streams
    return len({get_incarnation(at), *(r.stream.incarnation for r in rows if r.stream.controller == at.id)})


def open_conflicts(at: Controller) -> list[conflict_pb2.Conflict]:
    """Returns the unresolved conflicts."""
    request = conflict_pb2.ListConflictsRequest(states=[conflict_pb2.CONFLICT_STATE_OPEN])
    return list(at.api.ListConflicts(request).conflicts)


def audit_entries(at: Controller, action: str, domain: str = "") -> list[audit_pb2.AuditEntry]:
    """Returns the audit entries of one action, such as `key.rotated` or `ImportBundle`."""
    request = audit_pb2.ListAuditEntriesRequest(domain=domain, page_size=1000)
    entries = at.api.ListAuditEntries(request).entries
    return [entry for entry in entries if entry.record.action.rpartition("/")[2] == action]


def assert_log_verifies(at: Controller) -> None:
    """Checks the hash chains and signatures of all streams."""
    *streams, last = at.api.VerifyAudit(audit_pb2.VerifyAuditRequest(all_lanes=True))
    assert last.summary.events > 0
    assert last.summary.corrupt_streams == 0, streams


@contextmanager
def raises_rpc_error(code: grpc.StatusCode, reason: str) -> Iterator[pytest.ExceptionInfo[Any]]:
    """Asserts that a call in the block fails with this status code and `ErrorInfo.reason`."""
    with pytest.raises(grpc.RpcError) as exc_info:
        yield exc_info
    actual = exc_info.value.code(), error_reason(exc_info.value)
    assert actual == (code, reason), f"{actual}: {exc_info.value.details()}"


@contextmanager
def continuous_writes(at: Controller, *, interval_s: float) -> Iterator[dict[str, str]]:
    """Creates policies in the background, each on a new connection. The block fails if any write does.

    Yields the acknowledged policies in the format of `policy_versions`; the dictionary keeps growing.
    """
    acknowledged: dict[str, str] = {}
    clock, stopping = Clock.running(), False

    async def write() -> None:
        while not stopping:
            policy_id = f"load-{len(acknowledged)}"
            request = policy_pb2.CreatePolicyRequest(domain=at.name, policy_id=policy_id, spec={"version": "v1"})
            async with open_channel(at.address, (), at.client_tls()) as channel:
                await Stub(channel).CreatePolicy(request)
            acknowledged[policy_id] = "v1"
            await asyncio.sleep(interval_s)

    async def start() -> asyncio.Task[None]:
        return asyncio.create_task(write())

    writer = clock.run(start())
    try:
        yield acknowledged
    finally:
        stopping = True
        clock.run(asyncio.wait_for(writer, None))


def take_snapshot(controller: Controller) -> Path:
    """Returns a copy of the controller's data directory, as a disk snapshot would contain it."""
    controller.stop()
    snapshot = shutil.copytree(controller.data_dir, controller.directory / "snapshot")
    controller.start()
    return snapshot


def restore_snapshot(controller: Controller, snapshot: Path) -> None:
    """Rolls the controller's data directory back, including the last seen head."""
    controller.stop()
    shutil.rmtree(controller.data_dir)
    shutil.copytree(snapshot, controller.data_dir)
    controller.start()
