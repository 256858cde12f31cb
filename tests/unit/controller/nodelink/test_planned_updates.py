"""Tests that updates of attested nodes are recorded before they are sent, so that their measurements are accepted."""

from typing import Any

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import compute_configuration_hash
from federation.events.aspects import ACTUAL_STATE, ATTESTATION_BASELINE
from souverix.internal.v1 import records_pb2
from souverix.trust.agent_proofs import extend_register
from souverix.v1 import artifact_pb2, attestation_pb2, node_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.attestation_steps import (
    CHANGED,
    FAILED,
    SOUND,
    VERIFIED,
    agent_statement,
    attestation_state,
    connect_attested_agent,
    get_attestation,
    receive_challenge,
    request_attestation,
    set_attestation_policy,
)
from tests.unit.controller.nodelink.drift_steps import declare_version, set_drift_correction, write_records
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, build_report
from tools.lab.waiting import until


async def declare_artifact(controller: Controller, version: str, digest: bytes, component: str = "app") -> None:
    """Declares a version with which the register "program" has another value."""
    spec = artifact_pb2.ArtifactSpec(component=component, version=version)
    value = f"sha256:{extend_register([digest]).hex()}"
    spec.measurements.registers.add(register="program", value=value)
    existence = records_pb2.Existence(exists=True)
    await write_records(controller, f"artifacts/v{version[0]}", existence=existence, artifact=spec)


def baseline(controller: Controller) -> attestation_pb2.AttestationBaseline:
    held: Any = controller.body(ROOT, "nodes/n1", ATTESTATION_BASELINE)
    return held or attestation_pb2.AttestationBaseline()


async def attest(controller: Controller, agent: ScriptedAgent, digest: bytes) -> None:
    """Requests an attestation, and waits for the result."""
    before = get_attestation(controller).trigger_time
    await request_attestation(controller)
    await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), digest=digest))
    await until(lambda: get_attestation(controller).trigger_time != before)


async def test_update_is_recorded_before_sending_and_its_changes_are_accepted(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    await declare_artifact(controller, "2.0", CHANGED)
    await declare_version(controller, "2.0")
    await set_drift_correction(controller)
    assert (await agent.receive("desired_state")).desired_state.components["app"].target_version == "2.0"
    (update,) = baseline(controller).updates
    assert (update.version, update.artifact) == ("2.0", f"domains/{ROOT}/artifacts/v2")
    await attest(controller, agent, CHANGED)
    assert (attestation_state(controller), get_attestation(controller).reason) == (VERIFIED, "AS_EXPECTED")
    await agent.send(report=build_report(1, "2.0"))
    await until(lambda: controller.body(ROOT, "nodes/n1", ACTUAL_STATE) is not None)
    await attest(controller, agent, CHANGED)
    assert (attestation_state(controller), get_attestation(controller).reason) == (VERIFIED, "UPDATED")
    (message,) = [
        record.message
        for item in controller.replica.state.audits
        if (record := item.write.body()).action == "node.attest"
    ]
    assert "the update of app to version 2.0 changed program, as declared by domains/" in message
    await attest(controller, agent, SOUND)
    assert attestation_state(controller) == FAILED


async def test_update_of_another_component_is_also_recorded_and_accepted(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    await declare_artifact(controller, "2.0", CHANGED, component="agent")
    desired = node_pb2.DesiredState()
    desired.components["agent"].target_version = "2.0"
    await write_records(controller, "nodes/n1", desired_state=desired)
    await set_drift_correction(controller)
    sent = (await agent.receive("desired_state")).desired_state
    assert sent.components["agent"].target_version == "2.0"
    (update,) = baseline(controller).updates
    assert (update.component, update.version) == ("agent", "2.0")
    await attest(controller, agent, CHANGED)
    assert attestation_state(controller) == VERIFIED
    reported = node_pb2.ActualState()
    reported.components.add(name="agent", version="2.0")
    await write_records(controller, "nodes/n1", actual_state=reported)
    await attest(controller, agent, CHANGED)
    assert (attestation_state(controller), get_attestation(controller).reason) == (VERIFIED, "UPDATED")
    await attest(controller, agent, SOUND)
    assert attestation_state(controller) == FAILED


async def test_undesired_version_is_not_accepted(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    await declare_artifact(controller, "2.0", CHANGED)
    await attest(controller, agent, CHANGED)
    assert attestation_state(controller) == FAILED


async def test_manually_installed_desired_version_verifies_once_its_artifact_is_declared(
    controller: Controller,
) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    await write_records(controller, "nodes/n1", desired_state=node_pb2.DesiredState(components=app("2.0")))
    await attest(controller, agent, CHANGED)
    assert attestation_state(controller) == FAILED
    await declare_artifact(controller, "2.0", CHANGED)
    await attest(controller, agent, CHANGED)
    assert attestation_state(controller) == VERIFIED


async def test_configuration_is_recorded_before_it_is_sent(controller: Controller) -> None:
    await set_attestation_policy(controller, "configuration")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.send(report=build_report(1, "1.0"))
    await until(lambda: controller.body(ROOT, "nodes/n1", ACTUAL_STATE) is not None)
    document = Struct()
    document.update({"mode": "strict"})
    override = node_pb2.DesiredState(components={"app": node_pb2.ComponentSpec(configuration=document)})
    await write_records(controller, "nodes/n1", desired_state=override)
    await agent.receive("desired_state")
    (update,) = baseline(controller).updates
    assert update.config_hash == compute_configuration_hash(document)
    assert [register.register for register in update.measurements.registers] == ["configuration"]
