"""How `apply` groups the writes of nodes into batches, and handles their failures."""

from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml

from souverix.cli.commands import node_batches
from souverix.cli.exit_codes import ExitCode
from souverix.settings.config_files import FILES_KEY
from souverix.v1 import access_pb2, receipt_pb2
from souverix.v1.node_pb2 import (
    BatchCreateNodesRequest,
    BatchCreateNodesResponse,
    CreateNodeRequest,
    CreateNodeResponse,
    GetNodeRequest,
    ListNodesRequest,
    ListNodesResponse,
)
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = receipt_pb2.WriteReceipt(controller="c", domain="a1")
CREATED = {"receipt": RECEIPT}
DENIED = ErrorReply(grpc.StatusCode.PERMISSION_DENIED)


def failed(code: grpc.StatusCode, reason: str) -> dict[str, Any]:
    return {"status": {"code": code.value[0], "reason": reason, "message": "scripted"}}


def results(*items: Any) -> BatchCreateNodesResponse:
    return BatchCreateNodesResponse(results=items)


def node(node_id: str, domain: str = "a1", configuration: object = None) -> dict[str, Any]:
    desired_state = {"components": {"app": {"configuration": configuration or {}}}}
    return {"node": {"name": node_id, "domain": domain, "desiredState": desired_state}}


def write_documents(directory: Path, *documents: object) -> str:
    (directory / "nodes.yaml").write_text(yaml.safe_dump_all(documents))
    return str(directory)


@pytest.fixture(autouse=True)
def no_nodes_exist(controller: ScriptedController) -> None:
    controller.on(GetNodeRequest, ErrorReply(grpc.StatusCode.NOT_FOUND))
    controller.on(CreateNodeRequest, CreateNodeResponse(receipt=RECEIPT))


async def test_a_batch_is_bounded_has_one_domain_and_no_templates(
    serve: Serve, controller: ScriptedController, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_batches, "MAX_BATCH_NODES", 2)
    controller.on(BatchCreateNodesRequest, results(CREATED, CREATED))
    files = write_documents(
        tmp_path,
        *(node("a1"), node("b1", "b"), node("template", configuration={FILES_KEY: {}}), node("a2"), node("b2", "b")),
        *(node("a3"), node("a4")),
        *(node(name, "c", {"key": "x" * (node_batches.MAX_BATCH_BYTES // 2)}) for name in ("large1", "large2")),
    )
    result = await ctl("apply", "-f", files, "--server", await serve(controller))
    assert "9 changes applied" in result.err
    batches = [[item.node_id for item in batch.items] for batch in controller.requests(BatchCreateNodesRequest)]
    assert batches == [["a1", "a2"], ["b1", "b2"], ["a3", "a4"]]
    assert [request.node_id for request in controller.requests(CreateNodeRequest)] == ["template", "large1", "large2"]


async def test_the_items_of_a_rejected_batch_are_sent_separately(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(BatchCreateNodesRequest, DENIED)
    controller.on(CreateNodeRequest, DENIED, CreateNodeResponse(receipt=RECEIPT))
    files = write_documents(tmp_path, node("n1"), node("n2"))
    result = await ctl("apply", "-f", files, "--server", await serve(controller))
    assert "1 change applied" in result.err
    assert "not applied: create node n1\nerror: PERMISSION_DENIED" in result.err


@pytest.mark.parametrize("reply", [ErrorReply(grpc.StatusCode.INTERNAL), results(CREATED)])
async def test_a_batch_with_an_unknown_outcome_is_not_sent_again(
    serve: Serve, controller: ScriptedController, tmp_path: Path, reply: Any
) -> None:
    controller.on(BatchCreateNodesRequest, reply)
    files = write_documents(tmp_path, node("n1"), node("n2"))
    result = await ctl("apply", "-f", files, "--server", await serve(controller))
    assert result.err.count("outcome unknown: create node") == 2
    assert not controller.requests(CreateNodeRequest)


async def test_transient_item_failures_are_retried_with_the_same_request_id(
    serve: Serve, controller: ScriptedController, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_batches, "MAX_BACKOFF_S", 0.01)
    unknown = failed(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN")
    rejected = failed(grpc.StatusCode.FAILED_PRECONDITION, "WRONG_STATE")
    no_leader = failed(grpc.StatusCode.UNAVAILABLE, "NOT_LEADER")
    controller.on(
        BatchCreateNodesRequest,
        results(CREATED, unknown, unknown, no_leader),
        results(rejected, CREATED, rejected, rejected),
    )
    files = write_documents(tmp_path, *map(node, ("n1", "n2", "n3", "n4")))
    result = await ctl("apply", "-f", files, "--server", await serve(controller))
    first, retry = controller.requests(BatchCreateNodesRequest)
    assert first.request_id
    assert retry == first
    assert "2 changes applied" in result.err
    assert "outcome unknown: create node n3" in result.err
    assert "not applied: create node n4\nerror: FAILED_PRECONDITION: scripted\n  reason: WRONG_STATE" in result.err


@pytest.mark.parametrize(
    "reply", [ErrorReply(grpc.StatusCode.INTERNAL), results(*[failed(grpc.StatusCode.UNAVAILABLE, "NO_ROUTE")] * 5)]
)
async def test_diff_reads_each_node_if_the_dry_run_fails(
    serve: Serve, controller: ScriptedController, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reply: Any
) -> None:
    monkeypatch.setattr(node_batches, "MAX_BATCH_NODES", 5)
    controller.on(ListNodesRequest, ListNodesResponse())
    controller.on(access_pb2.CheckAccessRequest, access_pb2.CheckAccessResponse(allowed=True))
    controller.on(BatchCreateNodesRequest, reply)
    files = write_documents(tmp_path, *(node(f"n{number}") for number in range(10)))
    result = await ctl("diff", "-f", files, "--server", await serve(controller))
    assert result.exit_code == ExitCode.DIFFERENT
    assert [request.validate_only for request in controller.requests(BatchCreateNodesRequest)] == [True]
    assert len(controller.requests(GetNodeRequest)) == 10
