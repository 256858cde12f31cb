"""Tests that updates of attested nodes are recorded before they are sent, so that their measurements are accepted."""

from __future__ import annotations

from typing import Any

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import compute_configuration_hash
from federation.events.aspects import ACTUAL_STATE, ATTESTATION_BASELINE
from souverix.internal.v1 import facts_pb2
from souverix.trust.agent_proofs import extend_register
from souverix.v1 import artifact_pb2, attestation_pb2, command_pb2, node_pb2
from tests.support.builders.components import app
from tests.support.fakes.federation_fixture import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.attestation_steps import (
    CHANGED,
    FAILED,
    SOUND,
    VERIFIED,
    attested,
    challenge_to,
    demand,
    expect,
    recorded,
    said_by,
    state_of,
)
from tests.unit.controller.nodelink.command_steps import issue
from tests.unit.controller.nodelink.drift_steps import correct, declare_version, write
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, report
from tools.lab.waiting import until


async def declare_artifact(controller: Controller, version: str, digest: bytes, component: str = "app") -> None:
    """Declares a version with which the register "program" has another value."""
    spec = artifact_pb2.ArtifactSpec(component=component, version=version)
    value = f"sha256:{extend_register([digest]).hex()}"
    spec.measurements.registers.add(register="program", value=value)
    existence = facts_pb2.Existence(exists=True)
    await write(controller, f"artifacts/v{version[0]}", existence=existence, artifact=spec)


def baseline(controller: Controller) -> attestation_pb2.AttestationBaseline:
    held: Any = controller.body(ROOT, "nodes/n1", ATTESTATION_BASELINE)
    return held or attestation_pb2.AttestationBaseline()


async def attest(controller: Controller, agent: ScriptedAgent, digest: bytes) -> None:
    """Has the node attest now, and waits for the result."""
    before = recorded(controller).trigger_time
    await demand(controller)
    await agent.say(attestation=said_by(agent, await challenge_to(agent), digest=digest))
    await until(lambda: recorded(controller).trigger_time != before)


async def test_update_is_recorded_before_sending_and_its_changes_are_accepted(served: Controller) -> None:
    await expect(served, "program")
    agent = await attested(served)
    await declare_artifact(served, "2.0", CHANGED)
    await declare_version(served, "2.0")
    await correct(served)
    assert (await agent.hear("desired_state")).desired_state.components["app"].target_version == "2.0"
    (update,) = baseline(served).updates
    assert (update.version, update.artifact) == ("2.0", f"domains/{ROOT}/artifacts/v2")
    await attest(served, agent, CHANGED)
    assert (state_of(served), recorded(served).reason) == (VERIFIED, "AS_EXPECTED")
    await agent.say(report=report(1, "2.0"))
    await until(lambda: served.body(ROOT, "nodes/n1", ACTUAL_STATE) is not None)
    await attest(served, agent, CHANGED)
    assert (state_of(served), recorded(served).reason) == (VERIFIED, "UPDATED")
    (message,) = [
        record.message for item in served.replica.state.audits if (record := item.write.body()).action == "node.attest"
    ]
    assert "the update of app to version 2.0 changed program, as declared by domains/" in message
    await attest(served, agent, SOUND)
    assert state_of(served) == FAILED


async def test_update_of_another_component_is_also_recorded_and_accepted(served: Controller) -> None:
    await expect(served, "program")
    agent = await attested(served)
    await declare_artifact(served, "2.0", CHANGED, component="agent")
    desired = node_pb2.DesiredState()
    desired.components["agent"].target_version = "2.0"
    await write(served, "nodes/n1", desired_state=desired)
    await correct(served)
    sent = (await agent.hear("desired_state")).desired_state
    assert sent.components["agent"].target_version == "2.0"
    (update,) = baseline(served).updates
    assert (update.component, update.version) == ("agent", "2.0")
    await attest(served, agent, CHANGED)
    assert state_of(served) == VERIFIED
    reported = node_pb2.ActualState()
    reported.components.add(name="agent", version="2.0")
    await write(served, "nodes/n1", actual_state=reported)
    await attest(served, agent, CHANGED)
    assert (state_of(served), recorded(served).reason) == (VERIFIED, "UPDATED")
    await attest(served, agent, SOUND)
    assert state_of(served) == FAILED


async def test_undesired_version_is_not_accepted(served: Controller) -> None:
    await expect(served, "program")
    agent = await attested(served)
    await declare_artifact(served, "2.0", CHANGED)
    await attest(served, agent, CHANGED)
    assert state_of(served) == FAILED


async def test_manually_installed_desired_version_verifies_once_its_artifact_is_declared(served: Controller) -> None:
    await expect(served, "program")
    agent = await attested(served)
    await write(served, "nodes/n1", desired_state=node_pb2.DesiredState(components=app("2.0")))
    await attest(served, agent, CHANGED)
    assert state_of(served) == FAILED
    await declare_artifact(served, "2.0", CHANGED)
    await attest(served, agent, CHANGED)
    assert state_of(served) == VERIFIED


async def test_configuration_is_recorded_before_its_command_is_sent(served: Controller) -> None:
    await expect(served, "configuration")
    agent = ScriptedAgent(served)
    await agent.greet()
    document = Struct()
    document.update({"mode": "strict"})
    apply = command_pb2.ApplyConfig(components={"app": command_pb2.ApplyComponent(document=document)})
    await issue(served, "n1", action=command_pb2.Action(apply_config=apply))
    await agent.hear("command")
    (update,) = baseline(served).updates
    assert update.config_hash == compute_configuration_hash(document)
    assert [each.register for each in update.measurements.registers] == ["configuration"]
