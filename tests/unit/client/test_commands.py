"""Command handles and their results, against a scripted controller."""

import asyncio
import pickle
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from souverix.client import ApiError, AsyncClient, BadInput, Client, CommandResult, Context, ResultsPending
from souverix.v1 import command_pb2, node_pb2, payload_pb2
from souverix.v1.command_pb2 import WatchDeliveriesRequest, WatchDeliveriesResponse
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, NoReply, ScriptedController

COMMAND = command_pb2.Command(name="commands/c1", target_count=3, issuing_controller="global-control")
BOOKMARK = WatchDeliveriesResponse(bookmark=True, resume_token="t1")


def step(node: str, state: str, **fields: Any) -> WatchDeliveriesResponse:
    return WatchDeliveriesResponse(changed={"node": node, "state": f"DELIVERY_STATE_{state}"}, **fields)


@pytest.fixture
async def client(serve: Serve, controller: ScriptedController) -> AsyncIterator[AsyncClient]:
    controller.on(command_pb2.IssueCommandRequest, command_pb2.IssueCommandResponse(command=COMMAND))
    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command=COMMAND))
    # A method must have a script before the server starts. Tests replace these.
    for request_type in (WatchDeliveriesRequest, command_pb2.CancelCommandRequest):
        controller.on(request_type, NoReply())
    async with AsyncClient(Context(server=await serve(controller))) as client:
        yield client


async def test_each_result_is_yielded_once_across_a_failover_and_an_expired_token(
    client: AsyncClient, controller: ScriptedController
) -> None:
    controller.on(
        WatchDeliveriesRequest,
        [step("a", "INDETERMINATE"), step("b", "PENDING"), step("c", "DISPATCHED"), BOOKMARK],
        [step("a", "SUCCEEDED"), step("c", "FAILED"), ErrorReply(grpc.StatusCode.UNAVAILABLE)],
        ErrorReply(grpc.StatusCode.OUT_OF_RANGE),
        [step("a", "SUCCEEDED"), step("c", "FAILED"), step("b", "EXPIRED"), NoReply()],
    )
    command = await client.get_command("c1")

    results = [(result.node, result.state) async for result in command.results()]

    assert results == [("a", "INDETERMINATE"), ("c", "FAILED"), ("b", "EXPIRED")]
    assert [watch.resume_token for watch in controller.requests(WatchDeliveriesRequest)] == ["", "t1", "t1", ""]


async def test_a_timeout_names_the_pending_nodes(client: AsyncClient, controller: ScriptedController) -> None:
    steps = [step("c", "DISPATCHED"), step("a", "SUCCEEDED"), step("b", "PENDING"), BOOKMARK]
    controller.on(WatchDeliveriesRequest, [*steps, NoReply()])
    results = (await client.get_command("commands/c1")).results(timeout_s=1)

    assert (await anext(results)).node == "a"
    with pytest.raises(ResultsPending, match=r"no result from 2 nodes \(b, c\)") as exc_info:
        await anext(results)
    assert pickle.loads(pickle.dumps(exc_info.value)).nodes == ["b", "c"]  # noqa: S301


async def test_results_end_when_the_controller_says_that_they_are_complete(
    client: AsyncClient, controller: ScriptedController
) -> None:
    # The controller learns of "b" only after its first listing, and the third target is hidden.
    controller.on(WatchDeliveriesRequest, [step("a", "SUCCEEDED"), BOOKMARK, step("b", "FAILED", done=True)])
    command = await client.get_command("c1")
    assert [result.node async for result in command.results()] == ["a", "b"]


async def test_a_watch_of_deliveries_ends_only_when_the_command_is_done(
    client: AsyncClient, controller: ScriptedController
) -> None:
    last = step("a", "SUCCEEDED", done=True)
    controller.on(WatchDeliveriesRequest, [BOOKMARK], [last])
    assert [reply async for reply in client.watch(WatchDeliveriesRequest())] == [BOOKMARK, last]


async def test_the_blocking_client_has_the_same_handle(client: AsyncClient, controller: ScriptedController) -> None:
    controller.on(WatchDeliveriesRequest, [step(node, "CANCELLED") for node in "abc"])
    cancelled = command_pb2.Command(name=COMMAND.name, target_count=3, cancel_requested=True)
    controller.on(command_pb2.CancelCommandRequest, command_pb2.CancelCommandResponse(command=cancelled))

    def run() -> None:
        with Client(client.context) as blocking_client:
            command = blocking_client.run_script("disks", nodes="edge-7")
            assert command.name == "commands/c1"
            assert command.cancel("wrong zone")
            assert command.state.cancel_requested
            assert [result.node for result in command.results()] == ["a", "b", "c"]
            assert blocking_client.get_command(command.name).wait() == COMMAND

    await asyncio.to_thread(run)
    assert controller.requests(command_pb2.IssueCommandRequest)[0].targets.nodes == ["edge-7"]
    assert controller.requests(command_pb2.CancelCommandRequest)[0].reason == "wrong zone"


async def test_cancelling_a_finished_command_is_not_an_error(
    client: AsyncClient, controller: ScriptedController
) -> None:
    controller.on(command_pb2.CancelCommandRequest, ErrorReply(grpc.StatusCode.FAILED_PRECONDITION))
    command = await client.get_command("c1")
    with pytest.raises(ApiError):
        await command.cancel()

    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command={"done": True}))
    assert not await command.cancel()


async def test_a_script_is_run_with_python_values(client: AsyncClient, controller: ScriptedController) -> None:
    await client.run_script(
        "diagnostics/interfaces",
        {"name": "-eth0", "count": 3, "verbose": False},
        domain="shops",
        include_subtree=True,
        filter="tags:till",
        read_only=True,
        at_most_once=True,
        ttl_s=90,
    )
    (request,) = controller.requests(command_pb2.IssueCommandRequest)
    assert request.targets == command_pb2.Targets(domain="shops", include_subtree=True, filter="tags:till")
    assert request.action.run_script == command_pb2.RunScript(
        script="diagnostics/interfaces", parameters={"name": "-eth0", "count": "3", "verbose": "false"}, read_only=True
    )
    assert (request.semantics, request.ttl.seconds) == (command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE, 90)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({}, BadInput),
        ({"nodes": [], "domain": "shops"}, BadInput),
        ({"nodes": ["a"], "domain": "shops"}, BadInput),
        ({"domain": "shops", "filter": " "}, BadInput),
        ({"domain": "shops", "filter": None}, BadInput),
        ({"domain": "", "filter": "tags:till"}, BadInput),
        ({"nodes": "a", "parameters": {"count": None}}, BadInput),
        ({"domain": "shops", "fitler": "tags:till"}, TypeError),
    ],
)
async def test_an_invalid_script_request_is_not_sent(
    client: AsyncClient, controller: ScriptedController, arguments: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        await client.run_script("disks", **arguments)
    assert not controller.calls


def test_a_result_has_python_values() -> None:
    delivery = step("a", "FAILED").changed
    assert CommandResult.from_delivery(delivery) == CommandResult(node="a", state="FAILED")

    script = delivery.script_result
    script.exit_code, script.stdout, script.stderr_dropped_bytes = 117, "eth1 is down\n", 9
    script.duration.FromMilliseconds(1500)
    script.json.struct_value.update({"mtu": 1500, "down": ["eth1"], "load": 0.5})
    result = CommandResult.from_delivery(delivery)

    assert (result.exit_code, result.stdout, result.duration_s) == (117, "eth1 is down\n", 1.5)
    assert result.json == {"mtu": 1500, "down": ["eth1"], "load": 0.5}
    assert isinstance(result.json["mtu"], int)
    assert result.truncated
    assert not result.succeeded


async def test_a_request_of_the_wrong_kind_fails_at_once(client: AsyncClient, controller: ScriptedController) -> None:
    untyped_client: Any = client
    with pytest.raises(TypeError, match="use `stream` or `watch`"):
        await untyped_client.call(node_pb2.WatchNodesRequest())
    with pytest.raises(TypeError, match="not paginated"):
        await untyped_client.fetch_all(node_pb2.WatchNodesRequest())
    for request in (node_pb2.GetNodeRequest(), payload_pb2.DownloadPayloadRequest()):
        with pytest.raises(TypeError, match="not a watch request"):
            await anext(untyped_client.watch(request))
    with pytest.raises(BadInput, match="dry run"):
        await client.command(command_pb2.IssueCommandRequest(validate_only=True))
    assert not controller.calls


async def test_an_api_error_can_be_pickled(client: AsyncClient, controller: ScriptedController) -> None:
    controller.on(command_pb2.GetCommandRequest, ErrorReply(grpc.StatusCode.ABORTED, "changed", "ETAG_MISMATCH"))
    with pytest.raises(ApiError) as exc_info:
        await client.get_command("c1")

    copy = pickle.loads(pickle.dumps(exc_info.value))  # noqa: S301

    assert (type(copy), str(copy), vars(copy)) == (ApiError, "changed", vars(exc_info.value))
