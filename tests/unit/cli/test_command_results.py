"""The output and exit codes of `--wait` and `command results`, and the options that run a script."""

import io
import json
from typing import Any

import grpc
import pytest

from souverix.cli.commands.fleet import command_results
from souverix.cli.exit_codes import ExitCode
from souverix.cli.global_options import Format
from souverix.cli.output.output import Output
from souverix.v1 import command_pb2, job_pb2
from souverix.v1.command_pb2 import WatchDeliveriesRequest, WatchDeliveriesResponse
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, NoReply, ScriptedController, ctl

BOOKMARK = WatchDeliveriesResponse(bookmark=True, resume_token="t1")


def step(node: str, state: str, **script_result: Any) -> WatchDeliveriesResponse:
    changed = command_pb2.Delivery(node=node, state=f"DELIVERY_STATE_{state}", script_result=script_result or None)
    return WatchDeliveriesResponse(changed=changed)


def queued(node: str) -> WatchDeliveriesResponse:
    return WatchDeliveriesResponse(changed=step(node, "PENDING").changed, behind_air_gap=True)


def script_command(controller: ScriptedController, target_count: int, *streams: Any) -> None:
    command = command_pb2.Command(name="commands/c1", id="c1", target_count=target_count)
    controller.on(command_pb2.IssueCommandRequest, command_pb2.IssueCommandResponse(command=command))
    controller.on(command_pb2.GetCommandRequest, command_pb2.GetCommandResponse(command=command))
    if streams:
        controller.on(WatchDeliveriesRequest, *streams)


def script_deliveries(controller: ScriptedController, *steps: WatchDeliveriesResponse) -> None:
    reply = command_pb2.ListDeliveriesResponse(deliveries=[step.changed for step in steps])
    controller.on(command_pb2.ListDeliveriesRequest, reply)


async def test_wait_prints_each_node_and_then_groups_identical_results(
    serve: Serve, controller: ScriptedController
) -> None:
    healthy = "eth0\tup\r\neth1\tup\n"
    steps = [
        step("c", "SUCCEEDED", exit_code=0, stdout=healthy, duration={"seconds": 2}),
        step("b", "FAILED", exit_code=117, stdout="eth1 \x1b[2Jdown\n", stderr="no link", stdout_dropped_bytes=2048),
        step("a", "SUCCEEDED", exit_code=0, stdout=healthy, duration={"seconds": 3}),
        step("d", "FAILED", signal="SIGKILL", timed_out=True, json={"struct_value": {"checked": 1}}),
    ]
    script_command(controller, 4, steps)

    result = await ctl("command", "run-script", "a", "--script", "s", "--wait", "--server", await serve(controller))

    assert result.exit_code == ExitCode.FAILED
    assert result.out.splitlines() == [
        "c  SUCCEEDED  exit code 0  2s",
        "    eth0    up",
        "    eth1    up",
        "b  FAILED  exit code 117",
        r"    eth1 \x1b[2Jdown",
        "  stderr:",
        "    no link",
        "  truncated: 2.0 KiB dropped from stdout",
        "a  SUCCEEDED  exit code 0  3s",
        "  same output as c",
        "d  FAILED  timed out, killed by SIGKILL",
        "  json:",
        "    checked: 1",
        "",
        "COUNT  STATE      NODES  RESULT",
        "1      FAILED     b      exit code 117: no link",
        '1      FAILED     d      timed out, killed by SIGKILL: {"checked": 1}',
        "2      SUCCEEDED  a, c   exit code 0: eth0 up…",
        "4 of 4 nodes finished: 2 SUCCEEDED, 2 FAILED",
    ]


async def test_the_summary_of_many_distinct_results_is_short(serve: Serve, controller: ScriptedController) -> None:
    steps = [step(f"n{number}", "SUCCEEDED", exit_code=0, stdout=str(min(number, 29))) for number in range(50)]
    script_command(controller, 50, steps)

    result = await ctl("command", "results", "c1", "--server", await serve(controller))

    summary = result.out.partition("\n\n")[2].splitlines()
    assert "n29, n30, n31, n32, n33 and 16 more" in summary[1]
    assert summary[21:] == ["and 10 other results from 10 nodes", "50 of 50 nodes finished: 50 SUCCEEDED"]


async def test_json_has_one_line_per_node_despite_a_broken_stream(serve: Serve, controller: ScriptedController) -> None:
    first = [step("a", "SUCCEEDED"), step("b", "PENDING"), queued("c"), BOOKMARK]
    broken = [*first, ErrorReply(grpc.StatusCode.UNAVAILABLE)]
    script_command(controller, 3, broken, [step("a", "SUCCEEDED"), step("b", "SUCCEEDED"), NoReply()])

    result = await ctl("command", "ping", "a", "--wait", "-o", "json", "--server", await serve(controller))

    assert [tuple(json.loads(line).values()) for line in result.out.splitlines()] == [
        ("a", "DELIVERY_STATE_SUCCEEDED"),
        ("b", "DELIVERY_STATE_SUCCEEDED"),
        ("c", "DELIVERY_STATE_PENDING"),
    ]


@pytest.mark.parametrize(
    ("state", "options", "code"),
    [
        ("SUCCEEDED", (), ExitCode.QUEUED),
        ("INDETERMINATE", (), ExitCode.FAILED),
        ("DISPATCHED", ("--wait-timeout", "1s"), ExitCode.TIMEOUT),
        ("SUCCEEDED", ("--wait-for-bundles", "--wait-timeout", "1s"), ExitCode.TIMEOUT),
    ],
)
async def test_a_wait_that_ends_early_names_the_remaining_nodes_and_says_how_to_resume(
    serve: Serve, controller: ScriptedController, state: str, options: tuple[str, ...], code: ExitCode
) -> None:
    script_command(controller, 2, [queued("island-1"), step("shop-1", state), BOOKMARK, NoReply()])

    result = await ctl("command", "ping", "a", "--wait", *options, "--server", await serve(controller))

    assert result.exit_code == code
    assert "island-1  waiting for a bundle" in result.out
    assert "(island-1" in result.err
    assert "souverixctl command results c1" in result.err


@pytest.mark.parametrize(("state", "code"), [("PENDING", ExitCode.TIMEOUT), ("DISPATCHED", ExitCode.OK)])
async def test_after_the_expiry_the_default_wait_continues_only_for_running_commands(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch, state: str, code: ExitCode
) -> None:
    monkeypatch.setattr(command_results, "WAIT_MARGIN_S", 0)
    script_command(controller, 1, [step("a", state), BOOKMARK, step("a", "SUCCEEDED")])
    assert (await ctl("command", "results", "c1", "--server", await serve(controller))).exit_code == code


async def test_the_default_wait_ends_after_the_timeout_of_a_running_script(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command_results, "WAIT_MARGIN_S", -command_results.RESULT_GRACE_S - 30)
    running, remote = step("a", "DISPATCHED"), step("island-1", "DISPATCHED")
    running.changed.timeout.FromSeconds(30)
    remote.behind_air_gap = True
    script_command(controller, 2, [running, remote, BOOKMARK, step("a", "SUCCEEDED")])
    assert (await ctl("command", "results", "c1", "--server", await serve(controller))).exit_code == ExitCode.TIMEOUT


async def test_describe_shows_script_output_as_a_block(serve: Serve, controller: ScriptedController) -> None:
    script_command(controller, 1)
    script_deliveries(controller, step("a", "FAILED", exit_code=3, stdout="one\ntwo\n"))
    result = await ctl("describe", "command", "c1", "--server", await serve(controller))
    assert result.out.endswith("\na  FAILED  exit code 3\n    one\n    two\n")
    assert result.out.count("two") == 1


@pytest.mark.parametrize(("domain", "cause"), [("", "the operator role"), ("eu", "the data policy of eu")])
async def test_withheld_output_is_explained(
    serve: Serve, controller: ScriptedController, domain: str, cause: str
) -> None:
    script_command(controller, 1, [step("a", "SUCCEEDED", output_withheld=True, restricting_domain=domain)])
    assert cause in (await ctl("command", "results", "c1", "--server", await serve(controller))).out


def test_on_a_terminal_output_erases_the_progress_line_and_cannot_imitate_a_heading(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("TERM", "xterm")
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True, raising=False)
    output = Output(Format.TABLE, file=terminal)

    output.show_status("1 of 2")
    output.block([f"{'padding':20}b  FAILED"])

    assert terminal.getvalue() == f"\r\x1b[K1 of 2\r\x1b[K{'padding':14}\n    |       b  FAILE\n    | D\n"


async def test_failed_in_selects_only_nodes_where_the_command_cannot_have_succeeded(
    serve: Serve, controller: ScriptedController
) -> None:
    states = ("FAILED", "REJECTED", "EXPIRED", "INDETERMINATE", "CANCELLED", "DISPATCHED", "PENDING")
    script_command(controller, 3)
    interrupted = step("rebooted", "FAILED")
    interrupted.changed.reason = "INTERRUPTED"
    script_deliveries(controller, interrupted, *(step(state.lower(), state) for state in states))

    result = await ctl("command", "restart", "--failed-in", "c0", "--server", await serve(controller))

    (request,) = controller.requests(command_pb2.IssueCommandRequest)
    assert request.targets == command_pb2.Targets(nodes=["failed", "rejected", "expired"])
    assert "leaves out rebooted, where the command is FAILED (INTERRUPTED)" in result.err
    for state in states[3:]:
        assert f"leaves out {state.lower()}, where the command is {state}" in result.err


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(("c0",), ExitCode.NOT_FOUND), (("",), ExitCode.USAGE), (("c0", "--domain", "a"), ExitCode.USAGE)],
)
async def test_failed_in_never_falls_back_to_other_nodes(
    serve: Serve, controller: ScriptedController, arguments: tuple[str, ...], code: ExitCode
) -> None:
    script_deliveries(controller)
    result = await ctl("command", "ping", "--failed-in", *arguments, "--server", await serve(controller))
    assert result.exit_code == code
    assert not controller.requests(command_pb2.IssueCommandRequest)


async def test_commands_and_jobs_pass_parameters_to_a_script(serve: Serve, controller: ScriptedController) -> None:
    script_command(controller, 1)
    controller.on(job_pb2.CreateJobRequest, job_pb2.CreateJobResponse())
    options = ("--param", "name=a=b", "--param", "flags= -x", "--read-only", "--server", await serve(controller))

    await ctl("command", "run-script", "--domain", "a", "--script", "s", *options)
    await ctl("create", "job", "a/j", "--yes", "--action", "run-script s", *options)

    expected = command_pb2.RunScript(script="s", parameters={"name": "a=b", "flags": " -x"}, read_only=True)
    assert [request.action.run_script for request in controller.requests(command_pb2.IssueCommandRequest)] == [expected]
    assert controller.requests(job_pb2.CreateJobRequest)[-1].spec.action.run_script == expected


@pytest.mark.parametrize(
    "line",
    [
        "command run-script a --script s --param name",
        "command run-script a --script s --param name=1 --param name=2",
        "create job a/j --action restart --param name=1",
        "create job a/j --read-only",
    ],
)
async def test_invalid_script_options_are_rejected(serve: Serve, controller: ScriptedController, line: str) -> None:
    result = await ctl(*line.split(), "--server", await serve(controller))
    assert result.exit_code == ExitCode.USAGE
    assert not controller.calls
