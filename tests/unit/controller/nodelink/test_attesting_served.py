"""Tests attestation challenges, statement validation and recording over real streams."""

import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from google.protobuf.duration_pb2 import Duration

from controller.fleet.attestation.challenges import CHALLENGE_TTL_S
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import ATTESTATION, ATTESTATION_BASELINE, LIFECYCLE
from federation.events.codec import ASPECTS
from souverix.agent.v1 import nodelink_pb2
from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.packages import DebianPackage, Packages
from souverix.v1 import attestation_pb2, audit_pb2, lifecycle_pb2, supply_chain_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.attestation_steps import (
    ATTESTER,
    CHANGED,
    FAILED,
    VERIFIED,
    agent_statement,
    attestation_state,
    connect_attested_agent,
    get_attestation,
    receive_challenge,
    request_attestation,
    set_attestation_policy,
    signed_statement,
)
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent, ScriptedRelay
from tests.unit.node.agent_fixtures import NODE, running_agent
from tools.lab.waiting import until

UNKNOWN = supply_chain_pb2.INTEGRITY_STATE_UNKNOWN
EXPIRED = supply_chain_pb2.INTEGRITY_STATE_EXPIRED

QUARANTINED = lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED


@pytest.fixture(autouse=True)
def quick_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the expiry sweep interval, so that tests do not wait for seconds."""
    monkeypatch.setattr("controller.nodelink.attestation.SWEEP_INTERVAL_S", 0.1)


def audited_denials(controller: Controller) -> list[audit_pb2.AuditRecord]:
    return [
        record
        for item in controller.replica.state.audits
        if (record := item.write.body()).action == "node.attest" and record.outcome == audit_pb2.AUDIT_OUTCOME_DENIED
    ]


async def test_node_is_challenged_on_connect_and_its_first_values_are_trusted(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    entry = get_attestation(controller)
    assert (entry.state, entry.reason, entry.agent_instance_id) == (VERIFIED, "AS_EXPECTED", agent.agent_instance_id)
    assert entry.expire_time.seconds - entry.last_verified_time.seconds == 3 * 3600
    baseline = controller.body(ROOT, "nodes/n1", ASPECTS[ATTESTATION_BASELINE])
    assert baseline.public_key == ATTESTER.public_key
    assert [register.register for register in baseline.registers] == ["program"]


async def test_no_challenge_is_sent_without_requirements(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    assert await agent.is_silent_for(0.3)


async def test_new_policy_challenges_connected_nodes_immediately(controller: Controller) -> None:
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await set_attestation_policy(controller, "program")
    await agent.send(attestation=agent_statement(agent, await receive_challenge(agent)))
    await until(lambda: attestation_state(controller) == VERIFIED)


async def test_repeated_success_is_recorded_only_when_triggered(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    before = controller.replica.state.next_offset
    # The same agent process reconnects. It is challenged again, and its statement is unchanged.
    again = ScriptedAgent(controller, agent_instance_id=agent.agent_instance_id)
    await again.handshake()
    await again.send(attestation=agent_statement(again, await receive_challenge(again)))
    await again.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    await again.receive("heartbeat_ack")
    written = [entry.transition_time for entry in [get_attestation(controller)]]
    assert controller.replica.state.next_offset == before
    await request_attestation(controller)
    await again.send(attestation=agent_statement(again, await receive_challenge(again)))
    await until(lambda: get_attestation(controller).HasField("trigger_time"))
    assert get_attestation(controller).renewal
    assert [get_attestation(controller).transition_time] == written


async def test_a_changed_register_fails_and_quarantines_with_evidence(controller: Controller) -> None:
    await set_attestation_policy(controller, "program", on_failure=attestation_pb2.FAILURE_ACTION_QUARANTINE)
    agent = await connect_attested_agent(controller)
    await request_attestation(controller)
    await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), digest=CHANGED))
    await until(lambda: attestation_state(controller) == FAILED)
    finding = get_attestation(controller).findings[0]
    assert (finding.register, finding.reason) == ("program", attestation_pb2.FINDING_REASON_BASELINE_MISMATCH)
    assert finding.parts[0].name == "main.py"
    assert finding.parts[0].digest == f"sha256:{CHANGED.hex()}"
    lived = controller.body(ROOT, "nodes/n1", ASPECTS[LIFECYCLE])
    assert (lived.phase, lived.requires_attestation) == (QUARANTINED, True)
    assert lived.reason == "attestation failed: program BASELINE_MISMATCH"
    assert "; the node is quarantined" in audited_denials(controller)[-1].message


async def test_different_attester_key_fails(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = await connect_attested_agent(controller)
    await request_attestation(controller)
    other = Ed25519Signer.generate()
    await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), key=other))
    await until(lambda: attestation_state(controller) == FAILED)
    assert get_attestation(controller).reason == "OTHER_KEY"


@pytest.mark.parametrize("wrong", ["signature", "agent_instance_id", "node", "nonce", "parts", "scheme"])
async def test_invalid_statement_is_rejected_and_audited(controller: Controller, wrong: str) -> None:
    await set_attestation_policy(controller, "program")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    nonce = await receive_challenge(agent)
    statement = agent_statement(agent, nonce)
    match wrong:
        case "signature":
            statement.signature = bytes(64)
        case "agent_instance_id":
            statement = signed_statement(nonce, agent.node, agent.source, "another-instance")
        case "node":
            statement = signed_statement(nonce, "n2", agent.source, agent.agent_instance_id)
        case "nonce":
            statement = agent_statement(agent, b"\x07" * 32)
        case "parts":
            statement.registers[0].events[0].digest = CHANGED
        case "scheme":
            statement.scheme = "tpm2"
    await agent.send(attestation=statement)
    reasons = {"nonce": "UNSOLICITED", "parts": "PARTS_CONTRADICT", "scheme": "SCHEME_UNKNOWN"}
    await until(lambda: audited_denials(controller))
    assert [denial.reason for denial in audited_denials(controller)] == [reasons.get(wrong, "BAD_SIGNATURE")]
    assert attestation_state(controller) == 0
    if wrong == "nonce":
        # An unsolicited statement does not consume a challenge.
        await agent.send(attestation=agent_statement(agent, nonce))
        await until(lambda: attestation_state(controller) == VERIFIED)


async def test_replayed_statement_is_rejected(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    statement = agent_statement(agent, await receive_challenge(agent))
    await agent.send(attestation=statement)
    await agent.send(attestation=statement)
    await until(lambda: audited_denials(controller))
    assert [denial.reason for denial in audited_denials(controller)] == ["REPLAYED"]
    assert attestation_state(controller) == VERIFIED


async def test_statement_for_an_earlier_link_is_rejected(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    first = ScriptedAgent(controller)
    await first.handshake()
    statement = agent_statement(first, await receive_challenge(first))
    second = ScriptedAgent(controller, agent_instance_id=first.agent_instance_id)
    await second.handshake()
    await receive_challenge(second)
    await second.send(attestation=statement)
    await until(lambda: audited_denials(controller))
    assert [denial.reason for denial in audited_denials(controller)] == ["LATE"]
    assert attestation_state(controller) == 0


async def test_flood_of_rejected_statements_is_audited_once(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await receive_challenge(agent)
    for number in range(200):
        await agent.send(attestation=agent_statement(agent, number.to_bytes(32, "big")))
    await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
    await agent.receive("heartbeat_ack")
    await until(lambda: audited_denials(controller))
    assert len(audited_denials(controller)) == 1


async def test_a_node_that_does_not_answer_is_unknown(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        await controller.create_node("n1")
        await set_attestation_policy(controller, "program")
        agent = ScriptedAgent(controller)
        await agent.handshake()
        nonce = await receive_challenge(agent)
        # Without a heartbeat, the link would time out together with the challenge.
        await controller.clock.advance(seconds=CHALLENGE_TTL_S / 2)
        await agent.send(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))
        await until(lambda: attestation_state(controller) == UNKNOWN)
        assert get_attestation(controller).reason == "NO_ANSWER"
        await controller.clock.advance(seconds=3)
        await agent.send(attestation=agent_statement(agent, nonce))
        await until(lambda: audited_denials(controller))
        assert [denial.reason for denial in audited_denials(controller)] == ["LATE"]


async def test_a_locked_node_is_challenged_once_it_is_reconciled(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    agent = ScriptedAgent(controller)
    await agent.handshake(oldest_report=1, backlog_reports=1)
    report = nodelink_pb2.Report()
    report.actual_state.components.add(name="app", version="1.0")
    await agent.replay(1, report)
    kinds: list[str] = []
    while not kinds or kinds[-1] != "attestation_challenge":
        frame = await agent.receive()
        kinds.append(frame.WhichOneof("kind"))
    assert kinds.index("lock_released") < kinds.index("attestation_challenge")


async def test_a_node_attests_through_a_relay(controller: Controller) -> None:
    await set_attestation_policy(controller, "program")
    relay = ScriptedRelay(controller)
    await relay.handshake()
    await relay.connect_node(1, "n1", agent_instance_id="r-1")
    frame = (await relay.receive_for_node(1)).response
    nonce = frame.attestation_challenge.nonce
    await relay.request(1, attestation=signed_statement(nonce, "n1", "s-n1", "r-1"))
    await until(lambda: attestation_state(controller) == VERIFIED)


async def test_verification_expires(controller: Controller) -> None:
    await set_attestation_policy(controller, "program", interval=Duration(seconds=10), max_age=Duration(seconds=20))
    agent = await connect_attested_agent(controller)
    agent.disconnect()
    later = get_attestation(controller)
    later.expire_time.CopyFrom(later.last_verified_time)
    await controller.submit(
        lambda proposal: proposal.write(ROOT, "nodes/n1", ATTESTATION, later, principal="controller:test")
    )
    await until(lambda: attestation_state(controller) == EXPIRED)
    assert get_attestation(controller).reason == "TOO_OLD"
    assert get_attestation(controller).previous_state == VERIFIED


async def test_temporary_clock_jump_does_not_expire_a_verification(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await set_attestation_policy(controller, "program")
    await connect_attested_agent(controller)
    await until(lambda: attestation_state(controller) == VERIFIED)
    true_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: true_ns() + 86_400_000_000_000)
    sweep = Mock(wraps=controller.replica.has_waited_for_parent)
    monkeypatch.setattr(controller.replica, "has_waited_for_parent", sweep)
    await until(lambda: sweep.call_count > 2)
    assert attestation_state(controller) == VERIFIED


async def test_measurements_accepted_by_digest_pass_verification(directory: ControllerDirectory) -> None:
    async with directory.serve() as controller:
        await controller.create_node("n1")
        await set_attestation_policy(controller, "program")
        agent = await connect_attested_agent(controller)
        await request_attestation(controller)
        await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), digest=CHANGED))
        await until(lambda: attestation_state(controller) == FAILED)
        await controller.stub.AcceptMeasurements(
            attestation_pb2.AcceptMeasurementsRequest(
                name="nodes/n1",
                measurements_digest=get_attestation(controller).measurements_digest,
                reason="the new release",
            )
        )
        await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), digest=CHANGED))
        await until(lambda: attestation_state(controller) == VERIFIED)


async def test_real_agent_attests_and_a_missing_measured_file_is_detected(tmp_path: Path) -> None:
    file = tmp_path / "policy.json"
    file.write_text("{}")
    directory = ControllerDirectory(tmp_path / "controller", enrollment="open")
    async with directory.serve() as controller:
        await set_attestation_policy(controller, "agent.program", "files", "packages")
        async with running_agent(tmp_path / "agent", controller.address, measured_files=(str(file),)):
            await until(lambda: attestation_state(controller, NODE) == VERIFIED)
            named = {register.register for register in get_attestation(controller, NODE).registers}
            assert named >= {"agent.program", "boot.id", "configuration", "files", "packages"}
            file.write_text('{"changed": true}')
            await request_attestation(controller, NODE)
            await until(lambda: attestation_state(controller, NODE) == FAILED)
            assert [part.name for part in get_attestation(controller, NODE).findings[0].parts] == [str(file)]
            file.write_text("{}")
            await request_attestation(controller, NODE)
            await until(lambda: attestation_state(controller, NODE) == VERIFIED)


async def test_packages_register_does_not_depend_on_the_running_kernel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    packages = Packages((DebianPackage("oak", "amd64", "1"),), running_kernel="6.1.0-17-amd64")
    monkeypatch.setattr(SyntheticHost, "packages", lambda _: packages)
    async with ControllerDirectory(tmp_path / "controller", enrollment="open").serve() as controller:
        await set_attestation_policy(controller, "packages")
        async with running_agent(tmp_path / "agent", controller.address):
            await until(lambda: attestation_state(controller, NODE) == VERIFIED)
            rebooted = replace(packages, running_kernel="6.1.0-18-amd64")

            packages = replace(packages, debian=(DebianPackage("oak", "amd64", "2"),))
            await request_attestation(controller, NODE)
            await until(lambda: attestation_state(controller, NODE) == FAILED)

            packages = rebooted
            await request_attestation(controller, NODE)
            await until(lambda: attestation_state(controller, NODE) == VERIFIED)
