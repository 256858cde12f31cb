"""Tests when the agent starts a command, and what it reports about one that it does not start or finish."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.command_lanes import LANE_LIMITS, Lane
from souverix.node.clock import wait_for_any
from souverix.node.errors import CommandRejected, ScriptInterrupted
from souverix.v1 import command_pb2, script_pb2
from tests.support.clock import Clock
from tests.unit.node.agent_fixtures import command_frame
from tests.unit.node.command_harness import CommandHarness
from tests.unit.node.command_harness import harness as harness

REQUESTED = nodelink_pb2.CANCEL_CAUSE_REQUESTED
EXPIRED = nodelink_pb2.CANCEL_CAUSE_EXPIRED
NOT_RESENT = nodelink_pb2.CANCEL_CAUSE_NOT_RESENT

#: How long every script runs. A command's lifetime is 60 seconds.
RUN_S = 40


class Node:
    """An agent's command handler, whose scripts are named after their commands."""

    def __init__(self, harness: CommandHarness, clock: Clock) -> None:
        self.harness, self._clock = harness, clock
        self.starts: list[str] = []
        #: The scripts' result, or the error that they end with. A rejection precedes the start.
        self.ending: script_pb2.ScriptResult | Exception = script_pb2.ScriptResult(exit_code=0)
        self.stop = asyncio.Event()
        self.task = asyncio.create_task(harness.commands.run(self.stop))

    async def find_script(self, request: command_pb2.RunScript) -> script_pb2.Script:
        return script_pb2.Script(timeout={"seconds": 300})

    async def run_script(
        self, request: command_pb2.RunScript, max_result_bytes: int, cancelled: asyncio.Event
    ) -> script_pb2.ScriptResult:
        if not isinstance(self.ending, CommandRejected):
            self.starts.append(request.script)
            await wait_for_any(cancelled, timeout_s=RUN_S)
        if isinstance(self.ending, Exception):
            raise self.ending
        return script_pb2.ScriptResult(signal="SIGTERM") if cancelled.is_set() else self.ending

    async def send(self, name: str, *, read_only: bool = False, may_have_started: bool = False, **more: Any) -> None:
        frame = command_frame(name, run_script=command_pb2.RunScript(script=name, read_only=read_only), **more)
        frame.may_have_started = may_have_started
        self.harness.commands.receive(frame)
        await self.wait(0.1)

    async def cancel(self, name: str, cause: nodelink_pb2.CancelCause, **fields: Any) -> None:
        self.harness.commands.cancel(nodelink_pb2.CancelFrame(command_id=name, cause=cause, **fields))
        await self.wait(0.1)

    async def wait(self, seconds: float) -> None:
        await self._clock.advance(seconds=seconds)

    async def crash(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])
        await self.harness.restart_agent()
        self.task = asyncio.create_task(self.harness.commands.run(self.stop))
        await self.wait(1)

    def report(self, name: str = "c") -> str:
        """Returns the state and the reason that the agent would send."""
        result = self.harness.commands.get_result(name)
        if result is None:
            return ""
        return f"{command_pb2.DeliveryState.Name(result.state).removeprefix('DELIVERY_STATE_')} {result.reason}".strip()


@pytest.fixture
async def node(harness: CommandHarness, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    node = Node(harness, clock)
    monkeypatch.setattr(harness.commands.workers.scripts, "find", node.find_script)
    monkeypatch.setattr(harness.commands.workers.scripts, "run", node.run_script)
    yield node
    node.stop.set()
    await node.task


@pytest.mark.parametrize(
    ("ending", "report", "message"),
    [
        ({"exit_code": 0}, "SUCCEEDED", ""),
        ({"exit_code": 42}, "FAILED", "the script exited with code 42"),
        ({"signal": "SIGTERM", "timed_out": True}, "FAILED", "the script timed out"),
        ({"signal": "SIGSEGV"}, "FAILED", "the script was killed by SIGSEGV"),
    ],
)
async def test_a_scripts_ending_decides_the_state(
    node: Node, ending: dict[str, Any], report: str, message: str
) -> None:
    node.ending = script_pb2.ScriptResult(stderr="private", **ending)
    await node.send("c", left_us=1_000_000)
    assert node.report() == "DISPATCHED RUNNING"
    await node.wait(RUN_S)
    result = node.harness.commands.get_result("c")
    assert result is not None
    assert (node.report(), result.error_message, result.script_result) == (report, message, node.ending)


async def test_changes_run_one_at_a_time_and_only_within_their_lifetime(node: Node) -> None:
    await node.send("a")
    await node.wait(RUN_S - 5)
    for name in ("b", "a"):
        await node.send(name)
    await node.send("c", left_us=8_000_000)
    assert node.starts == ["a"]
    await node.wait(3 * RUN_S)
    assert (node.starts, node.report("b"), node.report("c")) == (["a", "b"], "SUCCEEDED", "EXPIRED NOT_STARTED")


async def test_a_change_that_has_waited_starts_only_if_it_is_sent_again(node: Node) -> None:
    for name in ("a", "c"):
        await node.send(name)
    node.harness.time.monotonic_s += RUN_S
    await node.wait(RUN_S)
    assert (node.starts, node.report()) == (["a"], "DISPATCHED NOT_STARTED")
    await node.send("c")
    assert (node.starts, node.report()) == (["a", "c"], "DISPATCHED RUNNING")


async def test_a_restart_that_waits_for_an_update_has_not_started(node: Node) -> None:
    async with node.harness.commands.workers.applier.lock:
        node.harness.commands.receive(command_frame("c", restart=command_pb2.Restart(component="gateway")))
        await node.wait(2 * RUN_S)
        assert node.report() == "EXPIRED NOT_STARTED"


async def test_a_suspension_counts_towards_the_lifetime(node: Node) -> None:
    for name in ("a", "c"):
        await node.send(name)
    node.harness.time.monotonic_s += 3600
    await node.wait(RUN_S)
    assert (node.starts, node.report()) == (["a"], "EXPIRED NOT_STARTED")


async def test_a_waiting_command_is_forgotten_with_its_connection(node: Node) -> None:
    for name in ("a", "c"):
        await node.send(name)
    node.harness.commands.drop_waiting()
    await node.wait(2 * RUN_S)
    assert (node.starts, node.report("a"), node.report("c")) == (["a"], "SUCCEEDED", "")


async def test_read_only_scripts_are_limited_and_block_no_ping(node: Node) -> None:
    limit = LANE_LIMITS[Lane.READ_ONLY_SCRIPT]
    await node.send("change")
    for number in range(limit + 1):
        await node.send(f"r{number}", read_only=True)
    node.harness.commands.receive(command_frame("ping"))
    await node.wait(1)
    assert (len(node.starts), node.report("ping")) == (1 + limit, "SUCCEEDED")


@pytest.mark.parametrize(("cause", "state"), [(REQUESTED, "CANCELLED"), (EXPIRED, "EXPIRED"), (NOT_RESENT, "REJECTED")])
async def test_an_unknown_command_never_ran_only_if_no_other_process_can_have_received_it(
    node: Node, cause: nodelink_pb2.CancelCause, state: str
) -> None:
    await node.cancel("c", cause)
    await node.cancel("doubtful", cause, may_have_started=True)
    await node.send("c")
    assert (node.report(), node.report("doubtful")) == (f"{state} NOT_STARTED", "INDETERMINATE NO_RECORD")
    assert node.starts == []


async def test_a_resend_that_may_have_run_is_neither_expired_nor_rejected(node: Node) -> None:
    node.ending = CommandRejected("no such script")
    await node.send("expired", may_have_started=True, left_us=-1)
    await node.send("rejected", may_have_started=True)
    await node.send("c")
    assert [node.report(name) for name in ("expired", "rejected", "c")] == [
        *["INDETERMINATE NO_RECORD"] * 2,
        "REJECTED",
    ]


async def test_only_a_users_cancellation_stops_a_script(node: Node) -> None:
    await node.send("c")
    for cause in (EXPIRED, NOT_RESENT, nodelink_pb2.CANCEL_CAUSE_OTHERS_WAITING):
        await node.cancel("c", cause)
    assert node.report() == "DISPATCHED RUNNING"
    await node.cancel("c", REQUESTED)
    assert node.report() == "CANCELLED"


@pytest.mark.parametrize("is_crash", [True, False])
@pytest.mark.parametrize("at_most_once", [True, False])
async def test_an_interrupted_command_is_repeated_at_most_once_and_only_when_resent(
    node: Node, at_most_once: bool, is_crash: bool
) -> None:
    node.ending = ScriptInterrupted("the service stopped")
    reports = []
    for _ in range(3):
        await node.send("c", at_most_once=at_most_once)
        await (node.crash() if is_crash else node.wait(RUN_S))
        reports.append(node.report())
    assert reports == [f"{'FAILED' if at_most_once else 'DISPATCHED'} INTERRUPTED", *["FAILED INTERRUPTED"] * 2]
    assert len(node.starts) == (1 if at_most_once else 2)


async def test_an_interrupted_command_that_is_not_repeated_has_failed(node: Node) -> None:
    names = ("cancelled", "expired", "late", "rejected")
    for name in names:
        await node.send(name, read_only=True)
    await node.crash()
    node.ending = CommandRejected("no such script")
    await node.cancel("cancelled", REQUESTED)
    await node.cancel("expired", EXPIRED)
    await node.send("late", left_us=-1)
    await node.send("rejected")
    assert {node.report(name) for name in names} == {"FAILED INTERRUPTED"}
    assert node.starts == [*names]


async def test_a_cancellation_survives_a_crash(node: Node) -> None:
    await node.send("c")
    node.harness.commands.cancel(nodelink_pb2.CancelFrame(command_id="c"))
    await node.crash()
    await node.send("c")
    assert (node.starts, node.report()) == (["c"], "FAILED INTERRUPTED")


@pytest.mark.parametrize(("elapsed_s", "report"), [(RUN_S - 2, "SUCCEEDED"), (1, "DISPATCHED INTERRUPTED")])
async def test_a_stopping_agent_gives_a_script_a_grace_period_and_starts_no_other(
    node: Node, elapsed_s: float, report: str
) -> None:
    for name in ("c", "next"):
        await node.send(name)
    await node.wait(elapsed_s)
    node.stop.set()
    await node.task
    await node.harness.restart_agent()
    assert (node.starts, node.report()) == (["c"], report)
