"""Tests when a command shares its commit with its dispatch, and that it is sent only if that commit is durable."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from controller.eventlog.errors import Fenced, LogError, LogUnavailable, OutcomeUnknown
from controller.fleet.state_view import timestamp
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key
from federation.state.backlog_holds import BacklogHold
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import event_pb2
from souverix.v1 import command_pb2, domain_pb2
from souverix.v1.command_pb2 import DeliveryCounts
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import AT_MOST_ONCE, issue_command, success_result
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

RESTART = command_pb2.Action(restart={})


class HeldAppend:
    """Holds a controller's next append until `release`."""

    def __init__(self, controller: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
        self.has_started = asyncio.Event()
        self._outcome: asyncio.Future[tuple[bool, LogError | None]] = asyncio.Future()
        self._append = controller.replica.log.append
        monkeypatch.setattr(controller.replica.log, "append", self._hold)

    def release(self, error: LogError | None = None, *, is_written: bool = True) -> None:
        self._outcome.set_result((is_written, error))

    async def _hold(self, *arguments: Any) -> Any:
        if self.has_started.is_set():
            return await self._append(*arguments)
        self.has_started.set()
        is_written, error = await self._outcome
        head = await self._append(*arguments) if is_written else None
        if error is not None:
            raise error
        return head


@pytest.fixture
async def agent(controller: Controller) -> ScriptedAgent:
    """The agent of n1, whose connection has been recorded."""
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await controller.clock.advance(seconds=1)
    return agent


async def receive_commands(agent: ScriptedAgent) -> list[str]:
    """Returns the IDs of the commands that the controller has sent, before the link closed if it has."""
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    command_ids = []
    while (frame := await agent.receive()) is not None and not frame.HasField("heartbeat_ack"):
        if frame.HasField("command"):
            command_ids.append(frame.command.command_id)
    return command_ids


async def read_events(controller: Controller, offset: int) -> list[list[event_pb2.Event]]:
    """Returns the commands and deliveries of each commit that has any, from `offset` on."""
    await controller.idle()
    commits = (
        [event_pb2.Event.FromString(raw) for batch in commit.batches for raw in batch.events]
        for commit in await controller.replica.read_commits(offset, 1 << 30)
    )
    selected = ([event for event in events if event.subject.startswith("commands/")] for events in commits)
    return list(filter(None, selected))


async def describe_commits(controller: Controller, offset: int) -> list[list[str]]:
    """Like `read_events`, but names each event "command", or after its delivery's state."""
    return [
        [
            command_pb2.DeliveryState.Name(event.delivery.state).removeprefix("DELIVERY_STATE_")
            if event.HasField("delivery")
            else "command"
            for event in events
        ]
        for events in await read_events(controller, offset)
    ]


async def run_in_one_batch(
    controller: Controller, monkeypatch: pytest.MonkeyPatch, *writes: Coroutine[Any, Any, Any]
) -> list[Any]:
    """Queues `writes` in order behind another commit, and returns their results or errors."""
    append = HeldAppend(controller, monkeypatch)
    tasks = [asyncio.create_task(controller.create_node("blocker"))]
    await append.has_started.wait()
    for write in writes:
        tasks.append(asyncio.create_task(write))
        await until(lambda: controller.replica.journal().queue_length == len(tasks) - 1)
    append.release()
    return (await asyncio.gather(*tasks, return_exceptions=True))[1:]


async def test_a_ping_takes_two_commits(controller: Controller, agent: ScriptedAgent) -> None:
    offset = controller.state.next_offset

    for _ in range(2):
        command = await issue_command(controller, "n1")
        await agent.send(result=success_result((await agent.receive("command")).command.command_id))
        await agent.receive("result_ack")
        assert command.deliveries == DeliveryCounts(dispatched=1)

    assert await describe_commits(controller, offset) == [["command", "DISPATCHED"], ["SUCCEEDED"]] * 2
    assert controller.state.next_offset == offset + 4
    [issued, dispatched], *_ = await read_events(controller, offset)
    assert (bool(issued.audit_hlc), bool(dispatched.audit_hlc)) == (True, False)


async def test_nothing_is_sent_before_the_commit_is_durable(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = HeldAppend(controller, monkeypatch)
    issuing = asyncio.create_task(issue_command(controller, "n1"))
    await append.has_started.wait()
    assert await receive_commands(agent) == []

    append.release()

    command = await issuing
    assert command.deliveries == DeliveryCounts(dispatched=1)
    assert await receive_commands(agent) == [command.id]


async def test_a_failed_commit_sends_nothing_and_the_retry_is_the_first_attempt(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    offset = controller.state.next_offset
    HeldAppend(controller, monkeypatch).release(LogUnavailable("the disk is away"), is_written=False)

    await expect_rpc_error(issue_command(controller, "n1", action=RESTART, request_id="r1"))
    assert await receive_commands(agent) == []

    await issue_command(controller, "n1", action=RESTART, request_id="r1")
    frame = (await agent.receive("command")).command
    assert (frame.attempt, frame.may_have_started) == (1, False)
    assert await describe_commits(controller, offset) == [["command", "DISPATCHED"]]


@pytest.mark.parametrize(
    ("error", "is_written"),
    [(Fenced("deposed"), False), (OutcomeUnknown("lost"), False), (OutcomeUnknown("lost"), True)],
)
async def test_a_leader_that_steps_down_during_the_commit_sends_nothing(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch, error: LogError, is_written: bool
) -> None:
    offset = controller.state.next_offset
    HeldAppend(controller, monkeypatch).release(error, is_written=is_written)

    await expect_rpc_error(issue_command(controller, "n1", semantics=AT_MOST_ONCE))

    assert await agent.receive("command") is None
    await until(lambda: controller.replica.is_leader)
    assert await describe_commits(controller, offset) == [["command", "DISPATCHED"]] * is_written


async def test_a_command_whose_link_closes_during_the_commit_is_resent(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = HeldAppend(controller, monkeypatch)
    issuing = asyncio.create_task(issue_command(controller, "n1"))
    await append.has_started.wait()
    agent.disconnect()
    await until(lambda: controller.host.node_links.links.get("n1") is None)
    append.release()
    command = await issuing

    returned = ScriptedAgent(controller, agent_instance_id=agent.agent_instance_id)
    await returned.handshake()

    frame = (await returned.receive("command")).command
    assert (frame.command_id, frame.attempt) == (command.id, 2)


async def test_commands_in_one_batch_keep_their_order_and_discarded_drafts_are_ignored(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(proposal: Proposal) -> None:
        proposal.write(ROOT, f"domains/{ROOT}", DOMAIN_SPEC, domain_pb2.DomainSpec(), principal="user:alice")
        raise ValueError

    offset = controller.state.next_offset

    _, _, first, repeated, second = await run_in_one_batch(
        controller,
        monkeypatch,
        issue_command(controller, "n1", action=RESTART, validate_only=True),
        controller.submit(reject),
        issue_command(controller, "n1", action=RESTART, request_id="r1"),
        issue_command(controller, "n1", action=RESTART, request_id="r1"),
        issue_command(controller, "n1", action=RESTART),
    )

    assert repeated.id == first.id
    assert await describe_commits(controller, offset) == [["command", "command", "DISPATCHED", "PENDING"]]
    assert await receive_commands(agent) == [first.id]
    await agent.send(result=success_result(first.id))
    assert (await agent.receive("command")).command.command_id == second.id


@pytest.mark.parametrize("is_freeze_first", [True, False])
async def test_a_freeze_in_the_same_commit_holds_the_command(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch, is_freeze_first: bool
) -> None:
    spec = domain_pb2.DomainSpec(freezes=[domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")])
    freeze = controller.write(Key(ROOT, f"domains/{ROOT}", DOMAIN_SPEC), spec)
    issue = issue_command(controller, "n1", action=RESTART)
    offset = controller.state.next_offset

    await run_in_one_batch(controller, monkeypatch, *((freeze, issue) if is_freeze_first else (issue, freeze)))

    assert await describe_commits(controller, offset) == [["command"], ["PENDING"]]
    assert await receive_commands(agent) == []


async def test_a_command_is_not_decided_before_the_sync_state_in_its_commit_is_applied(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold = BacklogHold("link", 1, {})
    offset = controller.state.next_offset

    await run_in_one_batch(
        controller,
        monkeypatch,
        issue_command(controller, "n1"),
        controller.submit(lambda proposal: proposal.set_holds((hold,))),
    )

    assert await describe_commits(controller, offset) == [["command"], ["DISPATCHED"]]
    assert len(await receive_commands(agent)) == 1


async def test_a_command_waits_for_the_inputs_that_arrived_before_it(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    link_manager = controller.host.node_links.link_manager
    link = link_manager.links.get("n1")
    assert link is not None
    offset = controller.state.next_offset

    await run_in_one_batch(
        controller,
        monkeypatch,
        issue_command(controller, "n1"),
        controller.submit(lambda _: link_manager.dispatcher.link_closed(link)),
    )

    assert await describe_commits(controller, offset) == [["command"], ["PENDING"]]
    assert await receive_commands(agent) == []


async def test_a_command_with_many_targets_is_dispatched_in_a_later_commit(
    controller: Controller, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.nodelink.command_dispatch.MAX_DRAFTED_TARGETS", 1)
    await controller.create_node("n2")
    offset = controller.state.next_offset

    command = await issue_command(controller, "n1", "n2")

    assert await describe_commits(controller, offset) == [["command"], ["DISPATCHED", "PENDING"]]
    assert await receive_commands(agent) == [command.id]
