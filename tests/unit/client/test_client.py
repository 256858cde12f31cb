"""The sync and async clients against scripted controllers: retries, pagination, watches and commands."""

import asyncio
import re
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.client import ApiError, AsyncClient, Context
from souverix.v1 import command_pb2, node_pb2, policy_pb2, replica_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, NoReply, ScriptedController

PAGE = Path(__file__).resolve().parents[3] / "docs" / "use" / "api.md"
UNAVAILABLE = ErrorReply(grpc.StatusCode.UNAVAILABLE, "link is down", reason="LINK_DOWN")
DONE = command_pb2.DELIVERY_STATE_SUCCEEDED
PENDING = command_pb2.DELIVERY_STATE_PENDING


async def test_retries_share_a_request_id_but_separate_writes_do_not(
    serve: Serve, controller: ScriptedController
) -> None:
    created = policy_pb2.CreatePolicyResponse(policy=policy_pb2.Policy(id="p1"))
    controller.on(policy_pb2.CreatePolicyRequest, UNAVAILABLE, created)
    request = policy_pb2.CreatePolicyRequest(policy_id="p1")
    async with AsyncClient(Context(server=await serve(controller))) as client:
        assert (await client.call(request)).policy.id == "p1"
        await client.call(request)
    first, repeated, second = (request.request_id for request in controller.requests(policy_pb2.CreatePolicyRequest))
    assert first == repeated != second
    assert request == policy_pb2.CreatePolicyRequest(policy_id="p1")


async def test_error_contains_the_controllers_message(serve: Serve, controller: ScriptedController) -> None:
    fail = ErrorReply(grpc.StatusCode.ABORTED, "changed", reason="ETAG_MISMATCH", metadata={"etag": "e2"})
    controller.on(node_pb2.GetNodeRequest, fail)
    async with AsyncClient(Context(server=await serve(controller))) as client:
        with pytest.raises(ApiError, match="changed") as exc_info:
            await client.call(node_pb2.GetNodeRequest(name="nodes/n1"))
    assert (exc_info.value.reason, exc_info.value.metadata) == ("ETAG_MISMATCH", {"etag": "e2"})
    assert "fetch the resource again" in exc_info.value.next_step


LOST = ErrorReply(grpc.StatusCode.UNAVAILABLE, reason="OUTCOME_UNKNOWN")
OVERLOADED = ErrorReply(grpc.StatusCode.RESOURCE_EXHAUSTED, reason="OVERLOADED")
TOO_LARGE = ErrorReply(grpc.StatusCode.RESOURCE_EXHAUSTED, reason="RESPONSE_TOO_LARGE")
WRITE = policy_pb2.CreatePolicyRequest()


@pytest.mark.parametrize(
    ("sent", "failures", "is_unknown"),
    [
        (WRITE, [OVERLOADED], False),
        (WRITE, [UNAVAILABLE, OVERLOADED], False),
        (WRITE, [LOST, OVERLOADED], True),
        (WRITE, [LOST, ErrorReply(grpc.StatusCode.PERMISSION_DENIED)], True),
        (WRITE, [ErrorReply(grpc.StatusCode.INTERNAL, reason="INTERNAL")], True),
        (WRITE, [ErrorReply(grpc.StatusCode.UNKNOWN)], True),
        (WRITE, [TOO_LARGE], True),
        (replica_pb2.DeleteReplicaRequest(), [LOST, ErrorReply(grpc.StatusCode.NOT_FOUND)], True),
        (policy_pb2.CreatePolicyRequest(validate_only=True), [LOST, OVERLOADED], False),
        (node_pb2.GetNodeRequest(), [ErrorReply(grpc.StatusCode.INTERNAL)], False),
    ],
)
async def test_the_outcome_of_a_write_is_unknown_if_any_attempt_may_have_succeeded(
    serve: Serve, controller: ScriptedController, sent: Any, failures: list[ErrorReply], is_unknown: bool
) -> None:
    controller.on(type(sent), *failures)
    async with AsyncClient(Context(server=await serve(controller))) as client:
        with pytest.raises(ApiError) as exc_info:
            await client.call(sent)
    assert exc_info.value.outcome_unknown == is_unknown
    assert ("may or may not have been applied" in exc_info.value.next_step) == is_unknown


async def test_pages_are_joined_up_to_the_limit(serve: Serve, controller: ScriptedController) -> None:
    pages = [
        node_pb2.ListNodesResponse(nodes=[node_pb2.Node(id=f"n{page}")], next_page_token=f"t{page}")
        for page in range(3)
    ]
    controller.on(node_pb2.ListNodesRequest, *pages)
    async with AsyncClient(Context(server=await serve(controller))) as client:
        found = await client.fetch_all(node_pb2.ListNodesRequest(), limit=2)
    assert [node.id for node in found.nodes] == ["n0", "n1"]
    asked = controller.requests(node_pb2.ListNodesRequest)
    assert [(request.page_token, request.page_size) for request in asked] == [("", 2), ("t0", 1)]


async def test_watch_resumes_from_its_last_token(serve: Serve, controller: ScriptedController) -> None:
    mark = node_pb2.WatchNodesResponse(resume_token="t1")
    changed = node_pb2.WatchNodesResponse(changed=node_pb2.Node(id="n1"))
    controller.on(node_pb2.WatchNodesRequest, [mark, UNAVAILABLE], [changed, NoReply()])
    async with AsyncClient(Context(server=await serve(controller))) as client:
        async for reply in client.watch(node_pb2.WatchNodesRequest()):
            if reply.changed.id == "n1":
                break
    tokens = [request.resume_token for request in controller.requests(node_pb2.WatchNodesRequest)]
    assert tokens == ["", "t1"]


def step(node: str, state: command_pb2.DeliveryState) -> command_pb2.WatchDeliveriesResponse:
    changed = command_pb2.Delivery(node=node, state=state)
    return command_pb2.WatchDeliveriesResponse(changed=changed, resume_token=node)


async def test_the_example_in_the_documentation_runs(
    serve: Serve,
    controller: ScriptedController,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    example = re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert example
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[node_pb2.Node(name="nodes/n1")]))
    issued = command_pb2.Command(name="commands/c1", target_count=1)
    controller.on(command_pb2.IssueCommandRequest, command_pb2.IssueCommandResponse(command=issued))
    controller.on(command_pb2.WatchDeliveriesRequest, [step("n1", DONE)])
    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command=issued))
    file = tmp_path / "contexts.toml"
    file.write_text(f'default = "lab"\n[contexts.lab]\nserver = "{await serve(controller)}"\n')
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(file))
    await asyncio.to_thread(exec, example[1], {})
    assert "nodes/n1" in capsys.readouterr().out


async def test_violation_that_duplicates_the_message_prefix_is_omitted(
    serve: Serve, controller: ScriptedController
) -> None:
    violations = {"filter": "the fields are id, dom", "domain": "too long"}
    invalid = ErrorReply(grpc.StatusCode.INVALID_ARGUMENT, "the fields are id, domain", violations=violations)
    controller.on(node_pb2.ListNodesRequest, invalid)
    async with AsyncClient(Context(server=await serve(controller))) as client:
        with pytest.raises(ApiError) as exc_info:
            await client.call(node_pb2.ListNodesRequest())
    assert exc_info.value.violations == ["domain: too long"]


async def test_write_follows_the_standbys_leader_hint(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, policy_pb2.CreatePolicyResponse())
    standby, hint = ScriptedController(), {"leader_address": await serve(controller)}
    rejection = ErrorReply(grpc.StatusCode.UNAVAILABLE, "a standby", reason="NOT_LEADER", metadata=hint)
    standby.on(policy_pb2.CreatePolicyRequest, rejection)
    async with AsyncClient(Context(server=await serve(standby), retry_for_s=0)) as client:
        await client.call(policy_pb2.CreatePolicyRequest(policy_id="p1"))
    assert (len(standby.calls), len(controller.calls)) == (1, 1)
