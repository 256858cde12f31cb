"""Requests and output of the attestation commands."""

from pathlib import Path

import pytest

from souverix.cli.commands.trust.attestation import REGISTERS
from souverix.cli.exit_codes import ExitCode
from souverix.node.host.linux_host import LinuxHost
from souverix.v1 import attestation_pb2, lifecycle_pb2, node_pb2, receipt_pb2, supply_chain_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

RECEIPT = receipt_pb2.WriteReceipt(controller="c", domain="z")
DIGEST = "sha256:" + "ab" * 32
DEMANDED_S = 1_800_000_000


def attestation_response(
    state: supply_chain_pb2.IntegrityState, demand_s: int = 0
) -> attestation_pb2.GetAttestationResponse:
    entry = attestation_pb2.NodeAttestation(state=state, reason="R", measurements_digest=DIGEST)
    entry.registers.add(register="agent.program", value=DIGEST)
    if demand_s:
        entry.trigger_time.seconds = demand_s
    if state == supply_chain_pb2.INTEGRITY_STATE_FAILED:
        finding = entry.findings.add(register="agent.program", reason=attestation_pb2.FINDING_REASON_BASELINE_MISMATCH)
        finding.parts.add(name="souverix/node/link/link.py", digest=DIGEST)
    attestation = attestation_pb2.Attestation(name="nodes/n1", domain="z", attestation=entry)
    return attestation_pb2.GetAttestationResponse(attestation=attestation)


async def test_failed_node_is_shown_with_its_measurements(serve: Serve, controller: ScriptedController) -> None:
    controller.on(attestation_pb2.GetAttestationRequest, attestation_response(supply_chain_pb2.INTEGRITY_STATE_FAILED))
    result = await ctl("describe", "attestation", "n1", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    for expected_text in (
        "FAILED",
        "agent.program",
        "BASELINE_MISMATCH",
        "souverix/node/link/link.py",
        "never verified",
    ):
        assert expected_text in result.out


async def test_updates_are_shown_with_their_changes(serve: Serve, controller: ScriptedController) -> None:
    reply = attestation_response(supply_chain_pb2.INTEGRITY_STATE_VERIFIED)
    update = reply.attestation.baseline.updates.add(version="2.0", artifact="domains/z/artifacts/a")
    update.measurements.files.add(name="/opt/gateway", digest=DIGEST)
    update.measurements.registers.add(register="configuration", value=DIGEST)
    controller.on(attestation_pb2.GetAttestationRequest, reply)
    result = await ctl("describe", "attestation", "n1", "--server", await serve(controller))
    for expected_text in ("2.0", "domains/z/artifacts/a", "/opt/gateway, configuration"):
        assert expected_text in result.out


@pytest.mark.parametrize(
    ("state", "demand_s", "code"),
    [
        (supply_chain_pb2.INTEGRITY_STATE_VERIFIED, DEMANDED_S, ExitCode.OK),
        (supply_chain_pb2.INTEGRITY_STATE_FAILED, DEMANDED_S, ExitCode.FAILED),
        (supply_chain_pb2.INTEGRITY_STATE_VERIFIED, DEMANDED_S - 1, ExitCode.TIMEOUT),
    ],
)
async def test_attestation_request_waits_for_the_matching_verdict(
    serve: Serve, controller: ScriptedController, state: supply_chain_pb2.IntegrityState, demand_s: int, code: ExitCode
) -> None:
    reply = attestation_pb2.AttestNodeResponse(receipt=RECEIPT)
    reply.trigger_time.seconds = DEMANDED_S
    controller.on(attestation_pb2.AttestNodeRequest, reply)
    controller.on(attestation_pb2.GetAttestationRequest, attestation_response(state, demand_s))
    result = await ctl(
        "create", "attestation", "n1", "--wait", "--wait-timeout", "10ms", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == code


async def test_the_last_measurements_are_accepted_by_their_digest(serve: Serve, controller: ScriptedController) -> None:
    controller.on(attestation_pb2.GetAttestationRequest, attestation_response(supply_chain_pb2.INTEGRITY_STATE_FAILED))
    controller.on(
        attestation_pb2.AcceptMeasurementsRequest, attestation_pb2.AcceptMeasurementsResponse(receipt=RECEIPT)
    )
    server = await serve(controller)
    result = await ctl("set", "baseline", "n1", "--reason", "new release", "--server", server)
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(attestation_pb2.AcceptMeasurementsRequest)
    assert (request.measurements_digest, request.reason) == (DIGEST, "new release")


async def test_policy_is_built_from_options(serve: Serve, controller: ScriptedController) -> None:
    controller.on(attestation_pb2.GetAttestationPolicyRequest, attestation_pb2.GetAttestationPolicyResponse())
    controller.on(
        attestation_pb2.UpdateAttestationPolicyRequest, attestation_pb2.UpdateAttestationPolicyResponse(receipt=RECEIPT)
    )
    result = await ctl(
        "set", "attestation-policy", "z", "--pin", "agent.program", "--allow", f"kernel={DIGEST}",
        "--allow", "kernel=sha256:cd", "--interval", "15m", "--max-age", "1h", "--on-failure", "quarantine",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(attestation_pb2.UpdateAttestationPolicyRequest)
    spec = request.policy.spec
    assert list(spec.pinned_registers) == ["agent.program"]
    assert [(r.register, list(r.allowed)) for r in spec.rules] == [("kernel", [DIGEST, "sha256:cd"])]
    assert (spec.interval.seconds, spec.max_age.seconds) == (900, 3600)
    assert spec.on_failure == attestation_pb2.FAILURE_ACTION_QUARANTINE


@pytest.mark.parametrize("given", [(), ("--pin", "r", "--empty-policy"), ("--allow", "kernel")])
async def test_ambiguous_policy_is_rejected_before_sending(
    serve: Serve, controller: ScriptedController, given: tuple[str, ...]
) -> None:
    server = await serve(controller)
    result = await ctl("set", "attestation-policy", "z", *given, "--server", server)
    assert result.exit_code == ExitCode.USAGE
    assert not controller.requests(attestation_pb2.UpdateAttestationPolicyRequest)


@pytest.mark.parametrize("given", [("--pin", "agent"), ("--allow", f"agent={DIGEST}")])
async def test_unknown_register_is_rejected_with_the_valid_choices(given: tuple[str, ...]) -> None:
    result = await ctl("set", "attestation-policy", "z", *given, "--server", "127.0.0.1:1")
    assert result.exit_code == ExitCode.USAGE
    assert "register 'agent'" in result.err
    assert "use one of: agent.program, agent.runtime, boot.id," in result.err


def test_register_names_match_the_agent(tmp_path: Path) -> None:
    of_the_host = {register.name for register in LinuxHost(tmp_path).registers()}
    assert of_the_host | {"configuration", "files", "packages"} == set(REGISTERS)


async def test_history_shows_one_row_per_state(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.ListEventsResponse()
    for state in ("FAILED", "VERIFIED"):
        reply.events.add(kind="EVENT_KIND_ATTESTATION", state=state)
    controller.on(node_pb2.ListEventsRequest, reply)
    result = await ctl("get", "events", "n1", "--kind", "attestation", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert result.out.index("FAILED") < result.out.index("VERIFIED")


async def test_release_from_quarantine_can_override_attestation(serve: Serve, controller: ScriptedController) -> None:
    reply = node_pb2.TransitionNodeResponse(receipt=RECEIPT)
    reply.node.lifecycle.phase = lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE
    controller.on(node_pb2.TransitionNodeRequest, reply)
    result = await ctl(
        "set", "lifecycle", "n1", "release-from-quarantine", "--override-attestation", "--reason", "known good",
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(node_pb2.TransitionNodeRequest)
    assert request.override_attestation
