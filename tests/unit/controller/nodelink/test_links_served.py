"""Tests how node links are accepted, recorded and closed, over real streams."""

import asyncio
import time
from pathlib import Path

import pytest

from controller.eventlog.sqlite_log import SqliteLeadershipLease
from controller.fleet.connectivity.timing import DIALS_PER_S
from controller.nodelink.connectivity import COMMITS_BURST, COMMITS_PER_S
from controller.nodelink.link import MAX_OUTBOX_FRAMES
from federation.events.aspects import EXISTENCE, LINK_STATE, NODE_SPEC, PLACEMENT
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER, ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import until

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
DISCONNECTED = connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
RETURNING = connectivity_pb2.CONNECTIVITY_MODE_RETURNING
REPLAYING = connectivity_pb2.CONNECTIVITY_MODE_REPLAYING


def mode_of(controller: Controller, node: str = "n1") -> int:
    body = controller.body(ROOT, f"nodes/{node}", LINK_STATE)
    return int(body.mode) if body is not None else 0


async def test_known_node_is_welcomed_with_the_leaders_fencing_token(controller: Controller) -> None:
    welcome = await ScriptedAgent(controller).handshake()
    assert (welcome.welcome.domain, welcome.welcome.reports_acknowledged) == (ROOT, 0)
    assert welcome.welcome.heartbeat_interval.ToMilliseconds() == 10_000
    assert welcome.welcome.silence_limit.ToMilliseconds() == 20_000
    fence = welcome.fence
    assert (fence.placement_epoch, fence.controller, fence.incarnation) == (1, CONTROLLER, "1")
    assert fence.fencing_token == controller.replica.journal().fencing_token > 0


async def test_reconnect_spread_in_the_welcome_grows_with_the_node_count(controller: Controller) -> None:
    for number in range(1, 5):
        await controller.create_node(f"n{number}0")
        await ScriptedAgent(controller, f"n{number}0").handshake()
        await until(lambda: mode_of(controller, f"n{number}0") == LIVE)  # noqa: B023 awaited here
    await until(lambda: controller.host.node_links.links.timing.nodes == 4)
    welcome = await ScriptedAgent(controller).handshake()
    assert welcome.welcome.return_spread.ToMilliseconds() == int(4 * 1000 / DIALS_PER_S)


async def test_heartbeats_are_answered_and_create_no_events(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await until(lambda: mode_of(controller) == LIVE)
    offset = controller.replica.state.next_offset
    for ping_ms in (7, 8):
        await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=ping_ms, backlog_reports=3))
        frame = await agent.receive("heartbeat_ack")
        assert frame.heartbeat_ack.ping_ms == ping_ms
        assert not frame.HasField("fence")
    assert controller.replica.state.next_offset == offset
    heard = controller.host.node_links.links.get("n1")
    assert heard is not None
    assert heard.backlog_reports == 3


async def test_connects_and_disconnects_are_recorded_with_reasons(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake(backlog_reports=2)
    await until(lambda: mode_of(controller) == LIVE)
    live = controller.body(ROOT, "nodes/n1", LINK_STATE)
    assert (live.reason, live.backlog_messages) == ("first_contact", 2)
    assert live.evidence == "connected; 2 reports buffered on the node"
    await agent.send(goodbye=nodelink_pb2.AgentGoodbye(reason="the agent stops"))
    await until(lambda: mode_of(controller) == DISCONNECTED)
    gone = controller.body(ROOT, "nodes/n1", LINK_STATE)
    assert (gone.reason, gone.evidence) == ("agent_stopped", "the agent stops")
    assert gone.previous_mode == LIVE


async def test_a_node_is_live_only_when_it_has_answered_the_welcome(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake(answers=False)
    assert controller.replica.connectivity.get_measurements("n1", time.monotonic()) is None
    await agent.send(heartbeat={})
    await until(lambda: mode_of(controller) == LIVE)


async def test_unanswered_handshakes_do_not_keep_a_node_live(controller: Controller) -> None:
    await ScriptedAgent(controller, agent_instance_id="same").handshake()
    await until(lambda: mode_of(controller) == LIVE)

    async def is_lost_after_another_handshake() -> bool:
        await ScriptedAgent(controller, agent_instance_id="same").handshake(answers=False)
        return mode_of(controller) == AUTONOMOUS

    await until(is_lost_after_another_handshake)


async def test_broken_stream_frees_its_slot_immediately(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    agent.disconnect()
    await until(lambda: mode_of(controller) == AUTONOMOUS)
    assert controller.body(ROOT, "nodes/n1", LINK_STATE).reason == "connection_lost"
    again = await ScriptedAgent(controller).handshake()
    assert again.WhichOneof("kind") == "welcome"
    await until(lambda: mode_of(controller) == LIVE)
    assert controller.body(ROOT, "nodes/n1", LINK_STATE).previous_mode == AUTONOMOUS


async def test_reports_with_a_lost_acknowledgement_are_not_a_backlog(controller: Controller) -> None:
    first = ScriptedAgent(controller)
    await first.handshake()
    for number in range(1, 7):
        await first.report_version(number, f"v{number}")
    while (await first.receive("report_ack")).report_ack.sequence < 6:
        pass
    first.disconnect()
    await until(lambda: mode_of(controller) == AUTONOMOUS)
    await ScriptedAgent(controller).handshake(backlog_reports=6, oldest_report=1)
    await until(lambda: mode_of(controller) == LIVE)
    assert controller.body(ROOT, "nodes/n1", LINK_STATE).reason == "connection_detected"


async def test_silent_agent_is_disconnected(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path, heartbeat_interval_s=0.1).serve() as controller:
        await controller.create_node("n1")
        agent = ScriptedAgent(controller)
        await agent.handshake()
        end = await agent.receive("goodbye")
        assert "heartbeat timed out" in end.goodbye.message
        await until(lambda: mode_of(controller) == AUTONOMOUS)
        assert controller.body(ROOT, "nodes/n1", LINK_STATE).reason == "heartbeats_missed"


async def test_second_agent_is_rejected_while_the_first_is_connected(controller: Controller) -> None:
    first = ScriptedAgent(controller)
    await first.handshake()
    rejection = await ScriptedAgent(controller, source="s2").handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_DUPLICATE
    assert rejection.goodbye.retry_after.ToMilliseconds() >= 1000
    await first.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    assert (await first.receive("heartbeat_ack")).heartbeat_ack.ping_ms == 1


async def test_unknown_node_is_rejected_with_a_remedy(controller: Controller) -> None:
    rejection = await ScriptedAgent(controller, "stranger").handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_UNKNOWN_NODE
    assert "enrollment is not open" in rejection.goodbye.message
    assert controller.body(ROOT, "nodes/stranger", EXISTENCE) is None


async def test_open_enrollment_creates_a_node_without_attributes(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path, enrollment="open")
    async with directory.serve() as controller:
        spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE)
        welcome = await ScriptedAgent(controller, "newcomer").handshake()
        assert welcome.welcome.domain == ROOT
        assert controller.body(ROOT, "nodes/newcomer", EXISTENCE).exists
        assert controller.body(ROOT, "nodes/newcomer", PLACEMENT).epoch == 1
        assert controller.body(ROOT, "nodes/newcomer", NODE_SPEC) == spec
        audit = controller.replica.state.audits[-1].write.body()
        assert (audit.action, audit.principal) == ("node.enrolled", "node:newcomer")
        pinning = controller.replica.state.audits[-2].write.body()
        assert [change.field for change in pinning.changes] == ["agent_key.key_id"]


async def test_node_of_another_domain_is_referred_to_its_controller(controller: Controller) -> None:
    await controller.declare("edge-a1", controller="edge-a1-control")
    await controller.create_node("n2", "edge-a1")
    rejection = await ScriptedAgent(controller, "n2").handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_MOVED
    assert "edge-a1-control" in rejection.goodbye.message


async def test_node_of_a_domain_without_a_controller_connects_upstream(controller: Controller) -> None:
    await controller.declare("cluster-1")
    await controller.create_node("n2", "cluster-1", epoch=3)
    welcome = await ScriptedAgent(controller, "n2").handshake()
    assert (welcome.welcome.domain, welcome.fence.placement_epoch) == ("cluster-1", 3)


async def test_deleted_node_is_disconnected_and_rejected(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()

    def delete(proposal: Proposal) -> None:
        gone = records_pb2.Existence(exists=False)
        proposal.write(ROOT, "nodes/n1", EXISTENCE, gone, principal="user:test")

    await controller.submit(delete)
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == nodelink_pb2.LINK_END_UNKNOWN_NODE
    again = await ScriptedAgent(controller).handshake()
    assert "deleted" in again.goodbye.message


async def test_moved_node_is_redirected(controller: Controller) -> None:
    await controller.declare("edge-a1", controller="edge-a1-control")
    agent = ScriptedAgent(controller)
    await agent.handshake()

    def move(proposal: Proposal) -> None:
        moved = records_pb2.Placement(domain="edge-a1", epoch=2)
        for domain in (ROOT, "edge-a1"):
            proposal.write(domain, "nodes/n1", PLACEMENT, moved, principal="user:test")

    await controller.submit(move)
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == nodelink_pb2.LINK_END_MOVED
    assert "edge-a1" in end.goodbye.message


async def test_invalid_handshake_is_rejected_with_a_reason(controller: Controller) -> None:
    for agent, cause in (
        (ScriptedAgent(controller, "Not An Id"), "invalid node ID"),
        (ScriptedAgent(controller, source=""), "source"),
        (ScriptedAgent(controller, source="x" * 200), "source"),
    ):
        rejection = await agent.handshake()
        assert rejection.goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
        assert cause in rejection.goodbye.message


async def test_stream_without_an_initial_handshake_is_rejected(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    assert (await agent.receive()).goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR


async def test_second_handshake_closes_the_link(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    end = await agent.handshake()
    assert end.goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR


async def test_link_limit_is_enforced(tmp_path: Path) -> None:
    async with ControllerDirectory(tmp_path, max_links=1).serve() as controller:
        await controller.create_node("n1")
        await controller.create_node("n2")
        await ScriptedAgent(controller, "n1").handshake()
        rejection = await ScriptedAgent(controller, "n2").handshake()
        assert "max_links" in rejection.goodbye.message
        assert rejection.goodbye.HasField("retry_after")


async def test_agent_that_does_not_read_is_dropped_and_its_slot_freed(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    link = controller.host.node_links.links.get("n1")
    assert link is not None
    big = nodelink_pb2.CommandFrame(command_id="x" * 100_000)
    sent = 0
    while link.send(nodelink_pb2.ConnectResponse(command=big)):
        sent += 1
    assert sent <= MAX_OUTBOX_FRAMES
    await until(lambda: controller.host.node_links.links.get("n1") is None)
    await until(lambda: mode_of(controller) == AUTONOMOUS)
    assert controller.body(ROOT, "nodes/n1", LINK_STATE).reason == "too_slow"


async def test_shutdown_sends_goodbye_and_records_no_transition(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await until(lambda: mode_of(controller) == LIVE)
    controller.host.node_links.stop()
    assert (await agent.receive()).goodbye.reason == nodelink_pb2.LINK_END_SHUTDOWN
    await until(lambda: controller.host.node_links.links.get("n1") is None)
    assert mode_of(controller) == LIVE
    rejection = await ScriptedAgent(controller).handshake()
    assert rejection.goodbye.reason == nodelink_pb2.LINK_END_NOT_LEADER


async def test_standby_redirects_to_the_leader(directory: ControllerDirectory) -> None:
    async with directory.serve("r1"), directory.serve("r2", standby=True) as standby:
        await standby.replica.wait_until_replayed()
        rejection = await ScriptedAgent(standby).handshake()
        assert rejection.goodbye.reason == nodelink_pb2.LINK_END_NOT_LEADER
        assert "r1@" in rejection.goodbye.message
        assert rejection.fence.fencing_token == 0


async def test_replica_never_redirects_to_itself(controller: Controller) -> None:
    assert await controller.log.current_leader()
    assert await controller.replica.leader_hint.address() == ""


async def test_losing_leadership_closes_links_and_the_next_fencing_token_is_higher(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    first = await agent.handshake()
    await controller.log.leases[-1].release()
    end = await agent.receive("goodbye")
    assert end.goodbye.reason == nodelink_pb2.LINK_END_NOT_LEADER
    await until(lambda: controller.host.node_links.link_manager.is_serving)
    second = await ScriptedAgent(controller).handshake()
    assert second.fence.fencing_token > first.fence.fencing_token


async def test_only_goodbye_frames_are_sent_without_a_valid_lease(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    link = controller.host.node_links.links.get("n1")
    assert link is not None
    monkeypatch.setattr(SqliteLeadershipLease, "valid", False)
    link.send(nodelink_pb2.ConnectResponse(command=nodelink_pb2.CommandFrame(command_id="c")))
    frame = await agent.receive()
    assert frame.goodbye.reason == nodelink_pb2.LINK_END_NOT_LEADER


async def test_transitions_of_many_nodes_share_commits(controller: Controller) -> None:
    nodes = [f"many-{number}" for number in range(40)]
    for node in nodes:
        await controller.create_node(node)
    commits: list[int] = []

    def note(applied: AppliedCommit) -> None:
        changed = [key for key in applied.keys if key.aspect == "link_state"]
        if changed:
            commits.append(len(changed))

    began_s = time.monotonic()
    with controller.replica.changes.listen(note):
        await asyncio.gather(*(ScriptedAgent(controller, node).handshake() for node in nodes))
        await until(lambda: sum(commits) == len(nodes))
    took_s = time.monotonic() - began_s
    assert len(commits) <= COMMITS_BURST + 1 + COMMITS_PER_S * took_s
    for node in nodes:
        assert controller.body(ROOT, f"nodes/{node}", LINK_STATE).mode == LIVE
