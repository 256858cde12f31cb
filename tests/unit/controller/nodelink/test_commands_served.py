"""Tests the round trip of a command from client to node over real streams."""

import asyncio
from typing import Any

import grpc
import pytest

from controller.fleet.commands.issuing import MAX_ACTION_BYTES
from controller.fleet.commands.messages import UNCONFIRMED_REASON
from controller.fleet.state_view import timestamp
from federation.events.aspects import COMMAND, DELIVERY, DOMAIN_SPEC, LIFECYCLE, LINK_STATE
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.v1 import command_pb2, domain_pb2, lifecycle_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.command_steps import (
    AT_MOST_ONCE,
    EXPIRED,
    PENDING,
    SUCCEEDED,
    command_request,
    duration,
    get_command,
    issue_command,
    list_deliveries,
    success_result,
    wait_for_delivery,
)
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

DISPATCHED = command_pb2.DELIVERY_STATE_DISPATCHED
CANCELLED = command_pb2.DELIVERY_STATE_CANCELLED
REJECTED = command_pb2.DELIVERY_STATE_REJECTED


async def test_a_command_reaches_the_node_and_its_result_comes_back(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await controller.clock.advance(seconds=1)
    command = await issue_command(controller, "n1", reason="to see it work")
    assert command.deliveries == command_pb2.DeliveryCounts(dispatched=1)
    frame = await agent.receive("command")
    assert (frame.command.command_id, frame.command.attempt) == (command.id, 1)
    assert frame.command.action.ping.payload == "hello"
    assert frame.fence.fencing_token == controller.replica.journal().fencing_token
    recorded = controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY)
    assert recorded.state == DISPATCHED
    await agent.send(result=success_result(command.id, pong="hello"))
    assert (await agent.receive("result_ack")).result_ack.command_id == command.id
    done = await get_command(controller, command.name)
    assert (done.done, done.finished_target_count, done.target_count) == (True, 1, 1)
    assert done.deliveries == command_pb2.DeliveryCounts(succeeded=1)
    [delivery] = await list_deliveries(controller, command.name)
    assert delivery.output["pong"] == "hello"
    assert done.principal == "user:anonymous"


async def test_a_client_cannot_send_fields_that_the_controller_resolves(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    forged = action_pb2.ResolvedAction(apply_desired_state={"components": ["forged"]})
    action = command_pb2.Action.FromString(forged.SerializeToString())

    error = await expect_rpc_error(issue_command(controller, "n1", action=action))
    assert error.info.reason == "FIELDS_UNKNOWN"

    action.DiscardUnknownFields()
    await issue_command(controller, "n1", action=action)
    received = (await agent.receive("command")).command.action
    assert received == action_pb2.ResolvedAction(apply_desired_state={})


async def test_a_command_waits_for_its_node(controller: Controller) -> None:
    command = await issue_command(controller, "n1")
    delivery = await wait_for_delivery(controller, command.name, PENDING)
    await until(lambda: controller.body(ROOT, f"commands/{command.id}/n1", DELIVERY) is not None)
    delivery = (await list_deliveries(controller, command.name))[0]
    assert delivery.reason == "NODE_NOT_LINKED"
    agent = ScriptedAgent(controller)
    await agent.handshake()
    assert (await agent.receive("command")).command.command_id == command.id


async def test_a_frozen_node_gets_only_the_change_that_overrides_the_freeze(controller: Controller) -> None:
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
    spec = domain_pb2.DomainSpec(freezes=[freeze])

    def declare(proposal: Proposal) -> None:
        proposal.write(ROOT, f"domains/{ROOT}", DOMAIN_SPEC, spec, principal="user:alice")

    await controller.submit(declare)
    agent = ScriptedAgent(controller)
    await agent.handshake()
    action = command_pb2.Action(restart={})
    waiting = await issue_command(controller, "n1", action=action)
    await until(lambda: controller.body(ROOT, f"commands/{waiting.id}/n1", DELIVERY) is not None)
    [delivery] = await list_deliveries(controller, waiting.name)
    assert (delivery.state, delivery.reason) == (PENDING, "NODE_MUST_NOT_CHANGE")
    urgent = await issue_command(controller, "n1", action=action, override_constraints="CVE-2026-1")
    assert (await agent.receive("command")).command.command_id == urgent.id
    records = [item.write.body() for item in controller.replica.state.audits]
    noted = [record for record in records if record.action == "constraints.overridden"]
    assert [(record.resource, record.message) for record in noted] == [(urgent.name, "CVE-2026-1")]


async def test_a_watch_shows_each_change_and_ends_when_all_is_done(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    command = await issue_command(controller, "n1")
    steps: list[command_pb2.WatchDeliveriesResponse] = []

    async def watch(token: str = "") -> None:
        request = command_pb2.WatchDeliveriesRequest(name=command.name, resume_token=token)
        async for response in controller.stub.WatchDeliveries(request):
            steps.append(response)  # noqa: PERF401 read while it grows

    def seen() -> list[int]:
        return [step.changed.state for step in steps if step.HasField("changed")]

    watching = asyncio.create_task(watch())
    bookmark = await until(lambda: next((step for step in steps if step.bookmark), None))
    token = bookmark.resume_token
    assert set(seen()) == {PENDING}
    await agent.handshake()
    frame = await agent.receive("command")
    await until(lambda: DISPATCHED in seen())
    await agent.send(result=success_result(frame.command.command_id))
    async with asyncio.timeout(60):
        await watching
    assert seen() == sorted(seen())
    assert seen()[-1] == SUCCEEDED
    steps.clear()
    async with asyncio.timeout(60):
        await watch(token)
    assert seen() == [SUCCEEDED], "a resumed watch shows what has changed since, and ends"


async def three_agents(controller: Controller) -> list[ScriptedAgent]:
    for node in ("n2", "n3"):
        await controller.create_node(node)
    return [ScriptedAgent(controller, node) for node in ("n1", "n2", "n3")]


async def test_deliveries_are_listed_by_node_in_pages_and_by_state(controller: Controller) -> None:
    agents = await three_agents(controller)
    command = await issue_command(controller, "n3", "n1", "n2")

    async def listed(**fields: Any) -> tuple[list[str], str]:
        request = command_pb2.ListDeliveriesRequest(name=command.name, **fields)
        reply = await controller.stub.ListDeliveries(request)
        return [delivery.node for delivery in reply.deliveries], reply.next_page_token

    first, token = await listed(page_size=2)
    assert (first, await listed(page_size=2, page_token=token)) == (["n1", "n2"], (["n3"], ""))
    assert await listed(states=[PENDING]) == (["n1", "n2", "n3"], "")
    assert await listed(states=[SUCCEEDED]) == ([], "")
    for agent, state in ((agents[0], SUCCEEDED), (agents[2], command_pb2.DELIVERY_STATE_FAILED)):
        await agent.handshake()
        answer = success_result((await agent.receive("command")).command.command_id)
        answer.state = state
        await agent.send(result=answer)
        await wait_for_delivery(controller, command.name, state, agent.node)
    first, token = await listed(page_size=2, failures_first=True)
    assert first == ["n3", "n2"]
    assert await listed(page_token=token, failures_first=True) == (["n1"], "")


async def test_a_watch_sends_the_deliveries_that_changed(controller: Controller) -> None:
    agents = await three_agents(controller)
    for agent in agents:
        await agent.handshake()
    command = await issue_command(controller, "n1", "n2", "n3")
    frames = [await agent.receive("command") for agent in agents]
    steps: list[tuple[str, int]] = []

    async def watch() -> None:
        request = command_pb2.WatchDeliveriesRequest(name=command.name)
        async for response in controller.stub.WatchDeliveries(request):
            if response.HasField("changed"):
                steps.append((response.changed.node, response.changed.state))  # noqa: PERF401 read while it grows

    watching = asyncio.create_task(watch())
    await until(lambda: len(steps) >= 3)
    assert [node for node, _ in steps[:3]] == ["n1", "n2", "n3"]
    for number, (agent, frame) in enumerate(zip(agents, frames, strict=True), 1):
        await agent.send(result=success_result(frame.command.command_id))
        await until(lambda number=number: steps[-1] == (f"n{number}", SUCCEEDED))
    async with asyncio.timeout(60):
        await watching


async def test_a_watch_ends_only_after_sending_every_final_state(controller: Controller) -> None:
    await three_agents(controller)
    command = await issue_command(controller, "n1", "n2", "n3")
    states = {}

    request = command_pb2.WatchDeliveriesRequest(name=command.name)
    async for response in controller.stub.WatchDeliveries(request):
        if response.bookmark:  # One commit finishes all three deliveries.
            await controller.stub.CancelCommand(command_pb2.CancelCommandRequest(name=command.name))
        else:
            states[response.changed.node] = response.changed.state

    assert states == dict.fromkeys(("n1", "n2", "n3"), CANCELLED)


async def test_retried_request_returns_the_same_command(controller: Controller) -> None:
    first = await controller.stub.IssueCommand(command_request("n1", request_id="r1"))
    again = await controller.stub.IssueCommand(command_request("n1", request_id="r1"))
    assert again.command.id == first.command.id
    assert again.receipt.repeated_request
    other = await issue_command(controller, "n1", request_id="r2")
    assert other.id != first.command.id
    error = await expect_rpc_error(
        controller.stub.IssueCommand(command_request("n1", request_id="r1", semantics=AT_MOST_ONCE))
    )
    assert (error.code, error.info.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED")


async def test_validate_only_checks_and_writes_nothing(controller: Controller) -> None:
    offset = controller.replica.state.next_offset
    reply = await controller.stub.IssueCommand(command_request("n1", validate_only=True))
    assert reply.command.deliveries == command_pb2.DeliveryCounts(pending=1)
    assert controller.replica.state.next_offset == offset


async def test_invalid_commands_are_rejected_with_a_reason(controller: Controller) -> None:
    await controller.declare("edge-a1", controller="edge-a1-control")
    big = command_pb2.Action(restart={"component": "y" * MAX_ACTION_BYTES})
    bad = grpc.StatusCode.INVALID_ARGUMENT
    for request, expected, cause in (
        (command_request(), bad, "exactly one of nodes or domain"),
        (command_request("n1", action=command_pb2.Action()), bad, "exactly one of ping"),
        (command_request("n1", action=big), bad, "action is too large"),
        (command_request("n1", ttl=duration(31 * 24 * 3600)), bad, "30 days"),
        (command_request("n1", ttl=duration(-1)), bad, "positive"),
        (command_request("n1", "n7", "n8"), grpc.StatusCode.NOT_FOUND, "n7, n8"),
        (command_request(targets=command_pb2.Targets(domain="nowhere")), grpc.StatusCode.NOT_FOUND, "nowhere"),
        (command_request(targets=command_pb2.Targets(domain="edge-a1")), grpc.StatusCode.NOT_FOUND, "no nodes"),
    ):
        error = await expect_rpc_error(controller.stub.IssueCommand(request))
        assert error.code == expected, error.message
        assert cause in error.message
    assert list(controller.replica.state.iter_subjects(ROOT, "commands")) == []


async def test_command_has_one_record_per_domain_and_waits_for_remote_controllers(controller: Controller) -> None:
    await controller.declare("edge-a1", controller="edge-a1-control")
    await controller.declare("cluster-1", parent="edge-a1")
    await controller.create_node("n2", "edge-a1")
    await controller.create_node("n3", "cluster-1")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    everywhere = command_pb2.Targets(domain=ROOT, include_subtree=True)
    command = await issue_command(controller, targets=everywhere)
    assert command.target_count == 3
    await agent.receive("command")
    await agent.send(result=success_result(command.id))
    await agent.receive("result_ack")
    view = await get_command(controller, command.name)
    assert view.deliveries == command_pb2.DeliveryCounts(succeeded=1, pending=2)
    assert (view.finished_target_count, view.done) == (1, False)
    for domain in ("edge-a1", "cluster-1"):
        record = controller.body(domain, f"commands/{command.id}", COMMAND)
        assert (len(record.nodes), record.target_count) == (1, 3)
    alone = await issue_command(controller, targets=command_pb2.Targets(domain=ROOT))
    assert alone.target_count == 1


async def test_commands_are_delivered_in_a_domain_created_at_runtime(controller: Controller) -> None:
    await controller.declare("cluster-1")
    await controller.create_node("n2", "cluster-1")
    agent = ScriptedAgent(controller, "n2")
    await agent.handshake()
    command = await issue_command(controller, "n2")
    assert (await agent.receive("command")).command.command_id == command.id


async def test_new_controller_of_a_domain_takes_over_its_commands(controller: Controller) -> None:
    await controller.declare("edge-a1", controller="edge-a1-control")
    await controller.create_node("n2", "edge-a1")
    command = await issue_command(controller, "n2", ttl=duration(0.05))
    other = await issue_command(controller, "n1", ttl=duration(0.05))
    await wait_for_delivery(controller, other.name, EXPIRED)
    delivery = (await list_deliveries(controller, command.name))[0]
    assert (delivery.state, delivery.reason) == (PENDING, UNCONFIRMED_REASON)


async def test_an_expired_command_is_not_sent_but_a_sent_one_waits_for_its_result(controller: Controller) -> None:
    waiting = await issue_command(controller, "n1", ttl=duration(0.05))
    assert (await wait_for_delivery(controller, waiting.name, EXPIRED)).reason == "NOT_SENT"
    agent = ScriptedAgent(controller)
    await agent.handshake()
    sent = await issue_command(controller, "n1", ttl=duration(0.2))
    frame = await agent.receive("command")
    assert frame.command.command_id == sent.id
    await controller.clock.advance(seconds=2)
    assert (await list_deliveries(controller, sent.name))[0].state == DISPATCHED
    await agent.send(result=success_result(sent.id, pong="late"))
    await agent.receive("result_ack")
    delivery = (await list_deliveries(controller, sent.name))[0]
    assert delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
    assert delivery.output["pong"] == "late"


async def test_cancel_stops_queued_deliveries_and_is_forwarded_for_sent_ones(controller: Controller) -> None:
    await controller.create_node("n2")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    command = await issue_command(controller, "n1", "n2", request_id="r1")
    await agent.receive("command")
    await wait_for_delivery(controller, command.name, DISPATCHED)
    cancel = command_pb2.CancelCommandRequest(name=command.name, request_id="r2", reason="wrong zone")
    reply = await controller.stub.CancelCommand(cancel)
    assert reply.command.cancel_requested
    assert reply.command.cancel_reason == "wrong zone"
    stopped = await wait_for_delivery(controller, command.name, CANCELLED, "n2")
    assert stopped.reason == "CANCELLED_BEFORE_DISPATCH"
    assert (await agent.receive("cancel")).cancel.command_id == command.id
    result = nodelink_pb2.CommandResult(command_id=command.id, state=CANCELLED)
    await agent.send(result=result)
    await wait_for_delivery(controller, command.name, CANCELLED)
    error = await expect_rpc_error(controller.stub.CancelCommand(command_pb2.CancelCommandRequest(name=command.name)))
    assert (error.code, "has already finished" in error.message) == (grpc.StatusCode.FAILED_PRECONDITION, True)


async def test_a_cancel_checks_etag_name_and_request_id(controller: Controller) -> None:
    command = await issue_command(controller, "n1", request_id="r1")
    invalid = grpc.StatusCode.INVALID_ARGUMENT
    for fields, expected in (
        ({"name": command.name, "etag": "stale"}, grpc.StatusCode.ABORTED),
        ({"name": "commands/nope"}, grpc.StatusCode.NOT_FOUND),
        ({"name": "nodes/n1"}, invalid),
        ({"name": command.name, "request_id": "r1"}, invalid),
    ):
        request = command_pb2.CancelCommandRequest(**fields)
        error = await expect_rpc_error(controller.stub.CancelCommand(request))
        assert error.code == expected, error.message
    assert not (await get_command(controller, command.name)).cancel_requested


async def test_a_list_is_newest_first_in_pages_and_filtered(controller: Controller) -> None:
    await controller.create_node("n2")
    names = [(await issue_command(controller, "n1")).name for _ in range(3)]
    names.append((await issue_command(controller, "n2", ttl=duration(0.01))).name)
    await wait_for_delivery(controller, names[3], EXPIRED, "n2")

    async def listed(**fields: Any) -> Any:
        request = command_pb2.ListCommandsRequest(**fields)
        return await controller.stub.ListCommands(request)

    first = await listed(page_size=3)
    second = await listed(page_size=3, page_token=first.next_page_token)
    assert [c.name for c in (*first.commands, *second.commands)] == names[::-1]
    assert second.next_page_token == ""
    of_node = (await listed(node="n2")).commands
    assert [(c.name, c.delivery.state) for c in of_node] == [(names[3], EXPIRED)]
    assert [c.name for c in (await listed(states=[PENDING, DISPATCHED])).commands] == names[2::-1]
    assert list((await listed(domain="elsewhere")).commands) == []


async def test_quarantined_node_accepts_only_read_only_commands(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    quarantined = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED)
    await controller.submit(lambda p: p.write(ROOT, "nodes/n1", LIFECYCLE, quarantined, principal="user:test"))
    rejection = await issue_command(controller, "n1", action=command_pb2.Action(restart={}))
    delivery = await wait_for_delivery(controller, rejection.name, REJECTED)
    assert delivery.reason == "NODE_ISOLATED"
    ping = await issue_command(controller, "n1")
    frame = await agent.receive("command")
    assert frame.command.command_id == ping.id


async def test_dry_run_reports_which_filtered_nodes_would_get_the_command(controller: Controller) -> None:
    agents = await three_agents(controller)
    for agent in (agents[0], agents[2]):
        await agent.handshake()
    quarantined = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED)
    maintained = lifecycle_pb2.LifecycleState(
        phase=lifecycle_pb2.LIFECYCLE_PHASE_UPDATING, state="MAINTENANCE_SCHEDULED"
    )

    def decide(proposal: Proposal) -> None:
        for node, body in (("n3", quarantined), ("n1", maintained)):
            proposal.write(ROOT, f"nodes/{node}", LIFECYCLE, body, principal="user:test")

    await controller.submit(decide)
    await until(lambda: controller.body(ROOT, "nodes/n1", LINK_STATE) is not None)
    request = command_request(
        targets=command_pb2.Targets(filter="id:n*"),
        action=command_pb2.Action(run_script=command_pb2.RunScript(script="clean")),
        validate_only=True,
    )
    reply = await controller.stub.IssueCommand(request)
    assert reply.command.target_count == 3
    assert list(reply.forecasts) == [
        command_pb2.TargetForecast(domain=ROOT, ready_count=1, waiting_count=1, isolated_count=1, maintenance_count=1)
    ]
    assert not (await controller.stub.ListCommands(command_pb2.ListCommandsRequest())).commands


async def test_a_command_goes_only_to_the_nodes_that_match_its_filter(controller: Controller) -> None:
    await three_agents(controller)
    command = await issue_command(controller, targets=command_pb2.Targets(domain=ROOT, filter="id>=n2"))
    assert [delivery.node for delivery in await list_deliveries(controller, command.name)] == ["n2", "n3"]
    for targets, code in (
        (command_pb2.Targets(filter="id=none"), grpc.StatusCode.NOT_FOUND),
        (command_pb2.Targets(filter="colour=red"), grpc.StatusCode.INVALID_ARGUMENT),
        (command_pb2.Targets(filter="id=n1", nodes=["n1"]), grpc.StatusCode.INVALID_ARGUMENT),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await issue_command(controller, targets=targets)
        assert exc_info.value.code() is code
