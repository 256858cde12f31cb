"""Requests and progress output of `command` and `get command -w`."""

import io
import json
import sys

import grpc
import pytest

from souverix.cli.commands.fleet.commands import DELIVERY_COLUMNS
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import audit_pb2, command_pb2, node_pb2, policy_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control")
NOT_FOUND = ErrorReply(grpc.StatusCode.NOT_FOUND, "gone")


def build_command(total: int = 2, done: bool = False, **counts: int) -> command_pb2.Command:
    return command_pb2.Command(
        name="commands/c1", id="c1", deliveries=command_pb2.DeliveryCounts(**counts), target_count=total, done=done
    )


def delivery(number: int, state: str) -> command_pb2.Delivery:
    return command_pb2.Delivery(node=f"n{number}", state=f"DELIVERY_STATE_{state}")


def step(number: int, state: str) -> command_pb2.WatchDeliveriesResponse:
    return command_pb2.WatchDeliveriesResponse(changed=delivery(number, state), resume_token="t1")


def script_end(controller: ScriptedController, *states: str, done: bool = True) -> None:
    """Scripts a command whose deliveries are in these states."""
    counts = {state.lower(): states.count(state) for state in states}
    command = build_command(len(states), done=done, **counts)
    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command=command))
    deliveries = [delivery(number, state) for number, state in enumerate(states, 1)]
    controller.on(command_pb2.ListDeliveriesRequest, command_pb2.ListDeliveriesResponse(deliveries=deliveries))


def script_issue(controller: ScriptedController) -> None:
    reply = command_pb2.IssueCommandResponse(command=build_command(), receipt=RECEIPT)
    controller.on(command_pb2.IssueCommandRequest, reply)


async def test_a_command_carries_targets_semantics_and_ttl(serve: Serve, controller: ScriptedController) -> None:
    script_issue(controller)
    address = await serve(controller)
    by_name = await ctl("command", "ping", "n1", "nodes/n2", "--text", "hi", "--server", address)
    by_domain = await ctl(
        "command", "restart", "--domain", "a", "--subtree", "--at-most-once", "--ttl", "3.75h",
        "--component", "app", "--yes", "--server", address,
    )  # fmt: skip
    assert by_name.exit_code == by_domain.exit_code == ExitCode.OK
    assert "command c1 issued to 2 nodes" in by_name.out
    first, second = controller.requests(command_pb2.IssueCommandRequest)
    assert list(first.targets.nodes) == ["n1", "n2"]
    assert first.action.ping.payload == "hi"
    assert first.semantics == command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE
    assert not first.HasField("ttl")
    assert (second.targets.domain, second.targets.include_subtree) == ("a", True)
    assert second.semantics == command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
    assert second.ttl.seconds == 13500
    assert second.action.restart.component == "app"


@pytest.mark.parametrize(
    "arguments",
    [
        ("ping",),
        ("ping", "n1", "--domain", "a"),
        ("ping", "n1", "--filter", "mode = LIVE"),
        ("ping", "n1", "--subtree"),
        ("ping", "n1", "--ttl", "soon"),
        ("ping", "n1", "--wait", "--wait-timeout", "5"),
    ],
)
async def test_invalid_commands_are_not_sent(
    serve: Serve, controller: ScriptedController, arguments: tuple[str, ...]
) -> None:
    script_issue(controller)
    result = await ctl("command", *arguments, "--server", await serve(controller))
    assert result.exit_code == ExitCode.USAGE
    assert controller.calls == []


async def test_a_dry_run_shows_how_many_nodes_would_get_the_command(
    serve: Serve, controller: ScriptedController
) -> None:
    forecast = command_pb2.TargetForecast(
        domain="a1", ready_count=228, blocked_count=2, waiting_count=9, isolated_count=1
    )
    reply = command_pb2.IssueCommandResponse(command=build_command(240), forecasts=[forecast])
    controller.on(command_pb2.IssueCommandRequest, reply)
    result = await ctl(
        "command", "ping", "--filter", "version < 2.0", "--dry-run", "--wait",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.splitlines()[-1].split() == ["a1", "228", "2", "9", "1", "0"]
    assert "would be sent to 240 nodes; nothing was sent" in result.err
    (sent,) = controller.requests(command_pb2.IssueCommandRequest)
    assert (sent.targets.filter, sent.validate_only) == ("version < 2.0", True)


async def test_bulk_command_prompts_for_confirmation_on_a_terminal(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    script_issue(controller)
    address = await serve(controller)
    for count, answer, options, code, dry_runs in (
        (11, "n\n", (), ExitCode.INTERRUPTED, [True]),
        (11, "y\n", (), ExitCode.OK, [True, False]),
        (10, "", (), ExitCode.OK, [True, False]),
        (11, "", ("--yes",), ExitCode.OK, [False]),
    ):
        reply = command_pb2.IssueCommandResponse(command=build_command(count), receipt=RECEIPT)
        controller.on(command_pb2.IssueCommandRequest, reply)
        terminal = io.StringIO(answer)
        monkeypatch.setattr(terminal, "isatty", lambda: True, raising=False)
        monkeypatch.setattr(sys, "stdin", terminal)
        before = len(controller.requests(command_pb2.IssueCommandRequest))
        result = await ctl("command", "restart", "--domain", "a", *options, "--server", address)
        assert result.exit_code == code, result.err
        sent = controller.requests(command_pb2.IssueCommandRequest)[before:]
        assert [request.validate_only for request in sent] == dry_runs


async def test_a_command_is_cancelled(serve: Serve, controller: ScriptedController) -> None:
    reply = command_pb2.CancelCommandResponse(command=build_command(cancelled=1, dispatched=1), receipt=RECEIPT)
    controller.on(command_pb2.CancelCommandRequest, reply)
    result = await ctl("command", "cancel", "c1", "--reason", "oops", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert "1 DISPATCHED, 1 CANCELLED" in result.out
    (sent,) = controller.requests(command_pb2.CancelCommandRequest)
    assert (sent.name, sent.reason) == ("commands/c1", "oops")


async def test_cancelled_command_shows_reason_user_and_time(serve: Serve, controller: ScriptedController) -> None:
    script_end(controller, "CANCELLED")
    stopped = build_command(1, done=True, cancelled=1)
    stopped.cancel_requested = True
    stopped.cancel_reason = "wrong zone"
    stopped.cancel_principal = "user:bob"
    stopped.cancel_time.FromJsonString("2026-02-27T03:45:00Z")
    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command=stopped))
    address = await serve(controller)
    table = await ctl("get", "command", "c1", "--server", address)
    assert "(2026-02-27T03:45:00Z) by user:bob: wrong zone" in table.out
    long = await ctl("describe", "command", "c1", "--server", address)
    assert "cancel reason: wrong zone" in long.out
    assert "cancel principal: user:bob" in long.out
    program = await ctl("get", "command", "c1", "-o", "json", "--server", address)
    command = json.loads(program.out)["command"]
    assert (command["cancelReason"], command["cancelTime"]) == ("wrong zone", "2026-02-27T03:45:00Z")
    people = await ctl("get", "command", "c1", "-o", "yaml", "--server", address)
    assert "cancelPrincipal: user:bob" in people.out


async def test_uncancelled_command_shows_no_cancellation_details(serve: Serve, controller: ScriptedController) -> None:
    script_end(controller, "SUCCEEDED")
    address = await serve(controller)
    for shown in (("get", "command", "c1"), ("describe", "command", "c1")):
        assert "cancel" not in (await ctl(*shown, "--server", address)).out


async def test_watch_exits_when_the_command_finishes(serve: Serve, controller: ScriptedController) -> None:
    steps = [step(1, "PENDING"), step(2, "SUCCEEDED"), step(1, "SUCCEEDED")]
    steps[-1].done = True
    controller.on(command_pb2.WatchDeliveriesRequest, steps)
    script_end(controller, "SUCCEEDED", "SUCCEEDED")
    result = await ctl("get", "command", "c1", "-w", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert [line.split()[1:3] for line in result.out.splitlines()[1:]] == [
        ["n1", "PENDING"],
        ["n2", "SUCCEEDED"],
        ["n1", "SUCCEEDED"],
    ]


async def test_watch_restarts_if_it_expires_during_its_initial_state(
    serve: Serve, controller: ScriptedController
) -> None:
    expired = ErrorReply(grpc.StatusCode.OUT_OF_RANGE, "a domain was retired", "RESUME_TOKEN_EXPIRED")
    first_node = node_pb2.WatchNodesResponse(changed=node_pb2.Node(id="n1"))
    controller.on(node_pb2.WatchNodesRequest, [first_node, expired], NOT_FOUND)

    result = await ctl("get", "nodes", "-w", "--server", await serve(controller))

    assert "the watch is restarting" in result.err


async def test_watch_resumes_from_its_token(serve: Serve, controller: ScriptedController) -> None:
    controller.on(
        node_pb2.WatchNodesRequest,
        [
            node_pb2.WatchNodesResponse(changed=node_pb2.Node(id="n1")),
            node_pb2.WatchNodesResponse(bookmark=True, resume_token="t1"),
            ErrorReply(grpc.StatusCode.RESOURCE_EXHAUSTED, "too slow"),
        ],
        ErrorReply(grpc.StatusCode.OUT_OF_RANGE, "compacted"),
        [node_pb2.WatchNodesResponse(bookmark=True), node_pb2.WatchNodesResponse(changed=node_pb2.Node(id="n2"))],
        NOT_FOUND,
    )
    result = await ctl("get", "nodes", "-w", "--server", await serve(controller))
    assert result.exit_code == ExitCode.NOT_FOUND
    tokens = [request.resume_token for request in controller.requests(node_pb2.WatchNodesRequest)]
    assert tokens == ["", "t1", "", ""]
    assert "the watch is restarting" in result.err
    assert [line.split()[:2] for line in result.out.splitlines()] == [
        ["EVENT", "ID"],
        ["existing", "n1"],
        ["changed", "n2"],
    ]


async def test_watch_prints_one_json_object_per_line(serve: Serve, controller: ScriptedController) -> None:
    first = policy_pb2.WatchPoliciesResponse(changed=policy_pb2.Policy(id="p1"), resume_token="t1")
    second = policy_pb2.WatchPoliciesResponse(deleted="domains/a/policies/p1", resume_token="t2")
    controller.on(policy_pb2.WatchPoliciesRequest, [first, second], NOT_FOUND)
    result = await ctl("get", "policies", "-w", "-o", "json", "--server", await serve(controller))
    steps = [json.loads(line) for line in result.out.splitlines()]
    assert [step["resumeToken"] for step in steps] == ["t1", "t2"]
    assert controller.requests(policy_pb2.WatchPoliciesRequest)[1].resume_token == "t2"


async def test_watch_stops_retrying_if_the_stream_keeps_closing(serve: Serve, controller: ScriptedController) -> None:
    controller.on(audit_pb2.WatchAuditEntriesRequest, [])
    result = await ctl("get", "audit", "-w", "--server", await serve(controller))
    assert result.exit_code == ExitCode.UNAVAILABLE
    assert 1 < len(controller.calls) < 10


def test_nested_result_is_shown_as_json() -> None:
    applied = delivery(1, "SUCCEEDED")
    applied.output.update({"components": {"web": {"port": 80}}, "policy": "web"})
    format_result = DELIVERY_COLUMNS["RESULT"]
    assert callable(format_result)
    assert format_result(applied) == 'components={"web": {"port": 80}}, policy=web'
