"""Tests pushing desired state to nodes without a command, over real streams."""

import time
from typing import Any

from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.state_view import timestamp
from federation.events.aspects import LIFECYCLE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.drift_steps import CORRECT, declare_version, set_drift_correction, write_records
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay, build_report
from tools.lab.policies import write_policy

REPORT = domain_pb2.DRIFT_CORRECTION_REPORT
QUIET_S = 0.3


async def move(controller: Controller, transition: LifecycleTrigger, **details: Any) -> None:
    key = Key(ROOT, "nodes/n1", LIFECYCLE)

    def decide(proposal: Proposal) -> None:
        winner = proposal.winner(key)
        request = TransitionRequest(transition, "by hand", **details)
        entered = apply_transition(winner.body() if winner else None, request, proposal.wall_ms)
        proposal.write(*key, entered, principal="user:test")

    await controller.submit(decide)


async def receive_desired_state(agent: ScriptedAgent) -> action_pb2.ResolvedConfig:
    frame = await agent.receive("desired_state")
    assert frame is not None, "the stream ended"
    state: action_pb2.ResolvedConfig = frame.desired_state
    return state


async def report_drift(controller: Controller, node: str = "n1", domain: str = ROOT) -> None:
    """Records that a node has applied version 1.0.0, and now runs another version."""
    digest = compute_spec_digest(app("1.0.0")["app"])
    state = node_pb2.ComponentState(name="app", version="0.9", applied_spec_digest=digest)
    actual = node_pb2.ActualState(components=[state])
    await write_records(controller, f"nodes/{node}", domain, actual_state=actual)


async def test_a_node_gets_its_desired_state_when_it_connects_and_after_each_change(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0", log="info")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.send(report=build_report(1, "0.9"))  # A configuration waits for the first report.
    first = await receive_desired_state(agent)
    assert (first.components["app"].target_version, first.policy, first.policy_version) == (
        "1.0.0",
        "base",
        "policy-1.0.0",
    )
    assert first.components["app"].document["log"] == "info"
    await declare_version(controller, "2.0.0", log="info")
    assert (await receive_desired_state(agent)).components["app"].target_version == "2.0.0"
    own = node_pb2.DesiredState(components=app("2.1.0"))
    await write_records(controller, "nodes/n1", desired_state=own)
    assert (await receive_desired_state(agent)).components["app"].target_version == "2.1.0"
    await controller.submit(lambda p: write_policy(p, ROOT, "base", None, principal="user:test"))
    digest = compute_spec_digest(own.components["app"])
    expected = action_pb2.ResolvedConfig(
        components={"app": action_pb2.ResolvedComponent(target_version="2.1.0", spec_digest=digest)}
    )
    assert await receive_desired_state(agent) == expected


async def test_a_guarded_component_is_delivered_when_a_report_lifts_the_guard(controller: Controller) -> None:
    spec = artifact_pb2.ArtifactSpec(
        component="app", version="2.0", digest=f"sha256:{'1' * 64}", irreversible_reason="new schema"
    )
    await write_records(controller, "artifacts/a", existence=records_pb2.Existence(exists=True), artifact=spec)
    await write_records(controller, "nodes/n1", actual_state=node_pb2.ActualState(components=running_app("2.0")))
    await set_drift_correction(controller)
    await declare_version(controller, "1.1")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    assert not (await receive_desired_state(agent)).components
    await agent.send(report=build_report(1, "1.0"))
    assert (await receive_desired_state(agent)).components["app"].target_version == "1.1"


async def test_changes_made_while_offline_are_sent_after_the_backlog(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_desired_state(agent)
    agent.disconnect()
    await declare_version(controller, "2.0.0")
    back = ScriptedAgent(controller)
    await back.handshake(backlog_reports=1, oldest_report=1, has_desired_state=True)
    await back.replay(1, build_report(1, "1.0.0"))
    heard = [await back.receive()]
    while heard[-1].WhichOneof("kind") != "desired_state":
        heard.append(await back.receive())
    assert "lock_released" in [frame.WhichOneof("kind") for frame in heard]
    assert heard[-1].desired_state.components["app"].target_version == "2.0.0"


async def test_without_drift_correction_a_spec_is_sent_while_it_is_not_applied(controller: Controller) -> None:
    await declare_version(controller, "1.0.0")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    assert (await receive_desired_state(agent)).components["app"].target_version == "1.0.0"
    await report_drift(controller)
    assert not (await receive_desired_state(agent)).components
    await declare_version(controller, "2.0.0")
    assert (await receive_desired_state(agent)).components["app"].target_version == "2.0.0"

    # The edit is reverted before the controller learns that the node has started on it.
    await declare_version(controller, "1.0.0")
    assert not (await receive_desired_state(agent)).components
    await agent.send(report=build_report(1, "2.0.0"))
    assert (await receive_desired_state(agent)).components["app"].target_version == "1.0.0"


async def test_the_same_state_is_not_sent_twice(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_desired_state(agent)
    await declare_version(controller, "1.0.0")
    await write_records(controller, "nodes/n1", node_spec=node_pb2.NodeSpec(display_name="north"))
    assert await agent.is_silent_for(QUIET_S)


async def test_a_state_is_withdrawn_when_the_domain_no_longer_corrects_drift(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_desired_state(agent)
    await report_drift(controller)
    await set_drift_correction(controller, REPORT)
    assert not (await receive_desired_state(agent)).components
    agent.disconnect()
    missed_it = ScriptedAgent(controller)
    await missed_it.handshake(has_desired_state=True)
    assert not (await receive_desired_state(missed_it)).components


async def test_nodes_in_maintenance_or_quarantine_are_not_corrected(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    for transition in (LifecycleTrigger.ENROLL, LifecycleTrigger.ACTIVATE):
        await move(controller, transition)
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_desired_state(agent)
    end_ms = time.time_ns() // 1_000_000 + 3_600_000
    await move(controller, LifecycleTrigger.ENTER_MAINTENANCE, expire_ms=end_ms)
    assert await receive_desired_state(agent) == action_pb2.ResolvedConfig()
    await move(controller, LifecycleTrigger.LEAVE_MAINTENANCE)
    assert (await receive_desired_state(agent)).components["app"].target_version == "1.0.0"
    await move(controller, LifecycleTrigger.QUARANTINE, exit_condition="new seal")
    assert await receive_desired_state(agent) == action_pb2.ResolvedConfig()
    await declare_version(controller, "2.0.0")
    assert await agent.is_silent_for(QUIET_S)


async def test_a_frozen_domain_withdraws_the_state_and_sends_it_after_the_freeze(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_desired_state(agent)
    end_ms = time.time_ns() // 1_000_000 + 500
    freeze = domain_pb2.ChangeFreeze(end_time=timestamp(end_ms), reason="elections")
    spec = domain_pb2.DomainSpec(drift_correction=CORRECT, freezes=[freeze])
    await write_records(controller, f"domains/{ROOT}", domain_spec=spec)
    assert await receive_desired_state(agent) == action_pb2.ResolvedConfig()
    assert (await receive_desired_state(agent)).components["app"].target_version == "1.0.0"


async def test_domains_inherit_and_can_override_drift_correction(controller: Controller) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    for zone in ("zone-a", "zone-b"):
        await controller.declare(zone)
        await controller.create_node(f"n-{zone}", zone)
        await report_drift(controller, f"n-{zone}", zone)
    await set_drift_correction(controller, REPORT, "zone-b", ROOT)
    below, apart = ScriptedAgent(controller, "n-zone-a"), ScriptedAgent(controller, "n-zone-b")
    await below.handshake()
    await apart.handshake()
    assert (await receive_desired_state(below)).components["app"].target_version == "1.0.0"
    assert not (await receive_desired_state(apart)).components


async def test_a_node_behind_a_relay_gets_its_desired_state(controller: Controller, relay: ScriptedRelay) -> None:
    await set_drift_correction(controller)
    await declare_version(controller, "1.0.0")
    await relay.connect_node(0, "n1")
    frame = (await relay.receive_for_node(0)).response
    assert frame.desired_state.components["app"].target_version == "1.0.0"


async def test_next_leader_sends_the_desired_state(directory: ControllerDirectory) -> None:
    async with directory.serve() as first:
        await first.create_node("n1")
        await set_drift_correction(first)
        await declare_version(first, "1.0.0")
    async with directory.serve() as second:
        agent = ScriptedAgent(second)
        await agent.handshake()
        assert (await receive_desired_state(agent)).components["app"].target_version == "1.0.0"
