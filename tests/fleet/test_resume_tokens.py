"""Resume tokens survive a restart, and never survive a restore."""

from typing import Any

import grpc
import pytest

from controller.auth.methods import READ_METHODS
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    audit_pb2,
    command_pb2,
    conflict_pb2,
    controller_pb2,
    domain_pb2,
    graph_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.fleet.fleet import ROOT, Controller, Fleet

NODES = node_pb2.WatchNodesRequest()


def method_name(request: Any) -> str:
    return type(request).__name__.removesuffix("Request")


def watch_until_bookmark(controller: Controller, request: Any, token: str = "") -> str:
    """Starts or resumes a watch, and returns the token of its first bookmark."""
    resumed = type(request)(resume_token=token)
    resumed.MergeFrom(request)
    stream = getattr(controller.api, method_name(request))(resumed)
    reply = next(reply for reply in stream if reply.HasField("bookmark"))
    stream.cancel()
    return str(getattr(reply, "resume_token", "") or reply.bookmark.resume_token)


def assert_expired(controller: Controller, request: Any, token: str) -> None:
    with pytest.raises(grpc.RpcError) as failure:
        watch_until_bookmark(controller, request, token)
    assert failure.value.code() is grpc.StatusCode.OUT_OF_RANGE, method_name(request)


def create_nodes(controller: Controller, prefix: str, count: int) -> None:
    for number in range(count):
        controller.api.CreateNode(node_pb2.CreateNodeRequest(node_id=f"{prefix}-{number}"))


def test_every_watch_rejects_a_token_from_before_a_restore(fleet: Fleet) -> None:
    root = fleet.root
    create_nodes(root, "kept", 1)
    command = root.ctl("command ping kept-0 -o json").json["command"]["name"]
    attention = attention_pb2.WatchAttentionItemsRequest()
    requests = [
        NODES,
        attention,
        artifact_pb2.WatchArtifactsRequest(),
        audit_pb2.WatchAuditEntriesRequest(),
        command_pb2.WatchDeliveriesRequest(name=command),
        conflict_pb2.WatchConflictsRequest(),
        controller_pb2.WatchLogEventsRequest(),
        domain_pb2.WatchDomainsRequest(),
        graph_pb2.WatchGraphRequest(root=f"domains/{ROOT}"),
        graph_pb2.WatchRelationshipsRequest(),
        policy_pb2.WatchPoliciesRequest(),
        rollout_pb2.WatchRolloutsRequest(),
    ]
    watches = {method.rpartition("/")[2] for method in READ_METHODS if "/Watch" in method}
    assert set(map(method_name, requests)) == watches
    before_backup = watch_until_bookmark(root, NODES)
    backup = root.back_up()
    create_nodes(root, "lost", 2)
    tokens = [(request, watch_until_bookmark(root, request)) for request in requests]

    create_nodes(root, "later", 1)
    root.restart()
    for request, token in tokens:
        if request is not attention:  # The attention queue is in memory.
            assert watch_until_bookmark(root, request, token)

    root.restore(backup)
    fleet.advance(seconds=3)
    create_nodes(root, "new", 10)
    for request, token in [*tokens, (NODES, before_backup)]:
        assert_expired(root, request, token)


def test_a_token_does_not_survive_a_second_restore_of_the_same_backup(fleet: Fleet) -> None:
    root, backup = fleet.root, fleet.root.back_up()
    root.restore(backup)
    fleet.advance(seconds=3)
    create_nodes(root, "lost", 2)
    token = watch_until_bookmark(root, NODES)
    assert watch_until_bookmark(root, NODES, token)

    root.restore(backup)
    fleet.advance(seconds=3)
    assert_expired(root, NODES, token)
    create_nodes(root, "new", 10)
    assert_expired(root, NODES, token)


def test_open_watch_relists_and_removes_resources_lost_in_the_restore(fleet: Fleet) -> None:
    root = fleet.root
    create_nodes(root, "kept", 1)
    backup = root.back_up()
    create_nodes(root, "lost", 1)

    def restore() -> None:
        root.restore(backup)
        create_nodes(root, "new", 5)

    rows = [line.split()[:2] for line in root.watch("get nodes", meanwhile=restore).splitlines()]

    assert [name for event, name in rows if event == "removed"] == ["lost-0"]
    assert ["changed", "new-0"] in rows
