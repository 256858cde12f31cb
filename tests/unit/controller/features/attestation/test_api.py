"""Tests AttestationService, and attestation in twins, lists, history, attention items and quarantine release."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.field_mask_pb2 import FieldMask

from controller.config.sections import AccessSection
from controller.fleet.attestation.baseline import Baseline
from controller.fleet.attestation.policy import AttestationVerdict, appraise
from controller.fleet.attestation.record import build_next_record
from controller.fleet.attestation.states import AttestationEvidence
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import AGENT_KEY, ATTESTATION, ATTESTATION_BASELINE, LIFECYCLE
from federation.events.identifiers import Aspect
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attention_pb2,
    attestation_pb2,
    lifecycle_pb2,
    node_pb2,
    options_pb2,
    reconnect_pb2,
    supply_chain_pb2,
)
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.fleet.attestation.attestations import KEY, build_expectation, build_statement, register_value
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.waiting import until

VERIFIED = supply_chain_pb2.INTEGRITY_STATE_VERIFIED
FAILED = supply_chain_pb2.INTEGRITY_STATE_FAILED
EXPIRED = supply_chain_pb2.INTEGRITY_STATE_EXPIRED

ADMIN: Any = {"metadata": (("souverix-principal", "user:admin"),)}
ALICE: Any = {"metadata": (("souverix-principal", "user:alice"),)}

Spec = attestation_pb2.AttestationPolicySpec
POLICY = f"domains/{ROOT}/attestation-policy"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        for node in ("n1", "n2"):
            await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain=ROOT, node_id=node))
        yield controller


async def refuses(code: grpc.StatusCode, call: Any, **metadata: str) -> None:
    error = await expect_rpc_error(call)
    assert error.code == code, error.message
    assert dict(error.info.metadata).items() >= metadata.items()


async def set_policy(controller: Controller, spec: Spec, **fields: Any) -> Any:
    return await controller.stub.UpdateAttestationPolicy(
        attestation_pb2.UpdateAttestationPolicyRequest(
            policy={"name": POLICY, "spec": spec, "etag": fields.pop("etag", "")},
            update_mask=FieldMask(paths=["spec"]),
            **fields,
        )
    )


async def write(controller: Controller, aspect: Aspect, body: Any, node: str = "n1") -> None:
    await controller.replica.journal().submit(
        lambda proposal: proposal.write(ROOT, f"nodes/{node}", aspect, body, principal="controller:global-control")
    )


async def record(
    controller: Controller, number: int, node: str = "n1", max_age_ms: int = 0
) -> attestation_pb2.NodeAttestation:
    """Records a node's measurement. The expected value is 1."""
    demands = build_expectation("r")
    statement = build_statement(r=number)
    verdict = appraise(statement, demands, Baseline({"r": register_value(1)}, KEY))
    held = await read(controller, node)
    before = held.attestation if held.HasField("attestation") else None
    now_ms = time.time_ns() // 1_000_000
    made = build_next_record(before, verdict, demands, now_ms, "global-control", now_ms)
    assert made is not None
    if max_age_ms:
        made.expire_time.FromMilliseconds(now_ms + max_age_ms)
    await write(controller, ATTESTATION, made, node)
    return made


async def read(controller: Controller, node: str = "n1") -> attestation_pb2.Attestation:
    reply = await controller.stub.GetAttestation(attestation_pb2.GetAttestationRequest(name=f"nodes/{node}"))
    attestation: attestation_pb2.Attestation = reply.attestation
    return attestation


async def list_node_ids(controller: Controller, condition: str) -> list[str]:
    reply = await controller.stub.ListNodes(node_pb2.ListNodesRequest(filter=condition))
    return [node.id for node in reply.nodes]


async def test_policy_is_written_read_and_merged(controller: Controller) -> None:
    reply = await set_policy(controller, Spec(pinned_registers=["agent.program"], interval=Duration(seconds=600)))
    assert reply.receipt.domain == ROOT
    held = (await controller.stub.GetAttestationPolicy(attestation_pb2.GetAttestationPolicyRequest(name=POLICY))).policy
    assert held == reply.policy
    assert (held.effective.interval.seconds, held.effective.max_age.seconds) == (600, 1800)
    assert held.effective.on_failure == attestation_pb2.FAILURE_ACTION_ATTENTION
    await refuses(grpc.StatusCode.ABORTED, set_policy(controller, Spec(), etag="other"))
    preview = await set_policy(controller, Spec(), etag=held.etag, validate_only=True)
    assert not preview.policy.effective.pinned_registers
    assert not preview.HasField("receipt")


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (Spec(pinned_registers=["No Name"]), "spec.pinned_registers[0]"),
        (Spec(pinned_registers=["r"] * 33), "spec.pinned_registers"),
        (Spec(rules=[attestation_pb2.RegisterRule(register="r")]), "spec.rules[0].allowed"),
        (Spec(rules=[attestation_pb2.RegisterRule(register="r", allowed=["x"])]), "spec.rules[0].allowed[0]"),
        (Spec(interval=Duration(seconds=1)), "spec.interval"),
        (Spec(interval=Duration(seconds=60), max_age=Duration(seconds=90)), "spec.max_age"),
        (Spec(max_age=Duration(seconds=10**9)), "spec.max_age"),
    ],
)
async def test_invalid_policy_is_rejected(controller: Controller, spec: Spec, field: str) -> None:
    await refuses(grpc.StatusCode.INVALID_ARGUMENT, set_policy(controller, spec), field=field)


async def test_each_trigger_is_recorded_with_a_distinct_time(controller: Controller) -> None:
    request = attestation_pb2.AttestNodeRequest(name="nodes/n1", reason="look", request_id="one")
    first = await controller.stub.AttestNode(request)
    assert (await read(controller)).trigger.reason == "look"
    assert (await controller.stub.AttestNode(request)).trigger_time == first.trigger_time
    second = await controller.stub.AttestNode(attestation_pb2.AttestNodeRequest(name="nodes/n1"))
    assert second.trigger_time.ToMilliseconds() > first.trigger_time.ToMilliseconds()
    await refuses(
        grpc.StatusCode.NOT_FOUND, controller.stub.AttestNode(attestation_pb2.AttestNodeRequest(name="nodes/none"))
    )


async def test_the_twin_shows_the_verdict_its_age_and_a_score(controller: Controller) -> None:
    await record(controller, 1)
    node = (await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    shown = node.trust.runtime_attestation
    assert (shown.integrity_state, shown.reason) == (VERIFIED, "AS_EXPECTED")
    assert shown.last_verified_time == shown.initial_time
    assert [reason.reason for reason in node.trust.reasons] == ["NOT_REPORTED", "HARDWARE_UNKNOWN"]
    await record(controller, 2)
    node = (await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert node.trust.runtime_attestation.integrity_state == FAILED
    assert list(node.trust.runtime_attestation.failed_registers) == ["r"]
    assert (node.trust.HasField("trust_score"), node.trust.trust_score) == (True, 0.0)
    other = (await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n2"))).node
    assert not other.trust.HasField("trust_score")


async def test_nodes_can_be_filtered_by_attestation_state_which_expires_automatically(controller: Controller) -> None:
    await record(controller, 2, "n1")
    await record(controller, 1, "n2", max_age_ms=300)
    assert await list_node_ids(controller, "attestation = FAILED") == ["n1"]

    async def has_run_out() -> bool:
        return await list_node_ids(controller, "attestation = EXPIRED") == ["n2"]

    await until(has_run_out)
    held = (await read(controller, "n2")).attestation
    assert (held.state, held.reason, held.previous_state) == (EXPIRED, "TOO_OLD", VERIFIED)
    node = (await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n2"))).node
    assert node.trust.runtime_attestation.integrity_state == EXPIRED


async def test_history_contains_state_changes_but_not_renewals(controller: Controller) -> None:
    for number in (1, 1, 2, 1):
        await record(controller, number)
    reply = await controller.stub.ListEvents(node_pb2.ListEventsRequest(node="n1", aspects=["attestation"]))
    shown = [event.record.document["state"] for event in reply.events if "renewal" not in event.record.document]
    words = ["VERIFIED", "FAILED", "VERIFIED"]
    assert shown == [f"INTEGRITY_STATE_{word}" for word in words]
    changes = await controller.stub.ListEvents(node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_ATTESTATION"]))
    assert [event.state for event in changes.events] == words
    why = await controller.stub.ExplainNode(node_pb2.ExplainNodeRequest(name="nodes/n1", field="attestation"))
    assert why.value.string_value == "INTEGRITY_STATE_VERIFIED"
    assert [step.note for step in why.chain] == ["AS_EXPECTED", "MEASUREMENTS_DIFFER", "AS_EXPECTED"]


async def accept(controller: Controller, digest: str, **fields: Any) -> Any:
    fields.setdefault("reason", "the new release")
    return await controller.stub.AcceptMeasurements(
        attestation_pb2.AcceptMeasurementsRequest(name="nodes/n1", measurements_digest=digest, **fields)
    )


async def test_accepting_measurements_requires_their_current_digest(controller: Controller) -> None:
    await set_policy(controller, Spec(pinned_registers=["r"]))
    await refuses(grpc.StatusCode.FAILED_PRECONDITION, accept(controller, register_value(1)))
    failed = await record(controller, 2)
    await refuses(grpc.StatusCode.FAILED_PRECONDITION, accept(controller, register_value(1)))
    await refuses(
        grpc.StatusCode.INVALID_ARGUMENT, accept(controller, failed.measurements_digest, reason=" "), field="reason"
    )
    reply = await accept(controller, failed.measurements_digest)
    held = reply.attestation
    assert [(register.register, register.value) for register in held.baseline.registers] == [("r", register_value(2))]
    assert held.baseline.public_key == KEY
    assert held.baseline.reason == "the new release"
    # Only the next statement can verify the node, so the controller requests one.
    assert held.attestation.state == FAILED
    assert held.HasField("trigger")


async def test_measurements_forbidden_by_a_rule_cannot_be_accepted(controller: Controller) -> None:
    rule = attestation_pb2.RegisterRule(register="r", allowed=[register_value(1)])
    await set_policy(controller, Spec(rules=[rule]))
    failed = await record(controller, 2)
    await refuses(grpc.StatusCode.FAILED_PRECONDITION, accept(controller, failed.measurements_digest), registers="r")


async def items(controller: Controller) -> list[Any]:
    kinds = [attention_pb2.ATTENTION_KIND_ATTESTATION_FAILED, attention_pb2.ATTENTION_KIND_ATTESTATION_MISSING]
    reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(kinds=kinds))
    return list(reply.items)


async def until_items(controller: Controller, *kinds: int) -> list[Any]:
    async def are_there() -> bool:
        return [item.kind for item in await items(controller)] == list(kinds)

    await until(are_there)
    return await items(controller)


async def test_failed_and_expired_attestations_raise_items(controller: Controller) -> None:
    await set_policy(controller, Spec(pinned_registers=["r"]))
    await record(controller, 2)
    failed = attention_pb2.ATTENTION_KIND_ATTESTATION_FAILED
    missing = attention_pb2.ATTENTION_KIND_ATTESTATION_MISSING
    found = await until_items(controller, failed)
    assert "r BASELINE_MISMATCH" in found[0].cause
    await record(controller, 1, "n2", max_age_ms=200)
    await until_items(controller, failed, missing)
    await set_policy(controller, Spec())
    await until_items(controller)


async def test_no_item_is_raised_if_the_failure_action_is_nothing(controller: Controller) -> None:
    nothing = attestation_pb2.FAILURE_ACTION_NOTHING
    await set_policy(controller, Spec(pinned_registers=["r"], on_failure=nothing))
    await record(controller, 2)
    await until_items(controller)
    await set_policy(controller, Spec(pinned_registers=["r"]))
    await until_items(controller, attention_pb2.ATTENTION_KIND_ATTESTATION_FAILED)


async def transition(controller: Controller, name: str, **fields: Any) -> Any:
    reply = await controller.stub.TransitionNode(
        node_pb2.TransitionNodeRequest(
            name="nodes/n1", transition=f"LIFECYCLE_TRANSITION_{name}", reason="why", **fields
        )
    )
    return reply.node.lifecycle


async def quarantine(controller: Controller) -> None:
    held = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED, requires_attestation=True)
    held.last_transition_time.FromDatetime(utc_now())
    await write(controller, LIFECYCLE, held)


async def test_quarantine_release_requires_a_new_verification(controller: Controller) -> None:
    await record(controller, 1)
    await record(controller, 2)
    await quarantine(controller)
    await refuses(
        grpc.StatusCode.FAILED_PRECONDITION, transition(controller, "RELEASE_FROM_QUARANTINE"), missing="attestation"
    )
    await controller.clock.advance(seconds=0.002)  # Timestamps have millisecond resolution.
    await record(controller, 1)
    freed = await transition(controller, "RELEASE_FROM_QUARANTINE")
    assert freed.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE


async def test_replacing_hardware_does_not_bypass_quarantine(controller: Controller) -> None:
    await record(controller, 1)
    await record(controller, 2)
    await quarantine(controller)
    fresh = supply_chain_pb2.HardwareIdentity(serial="b2")
    await refuses(
        grpc.StatusCode.FAILED_PRECONDITION,
        transition(controller, "REPLACE_HARDWARE", hardware=fresh),
        missing="attestation",
    )
    moved = await transition(controller, "REPLACE_HARDWARE", hardware=fresh, override_attestation=True)
    assert moved.phase == lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING


async def test_quarantine_release_can_be_forced_with_a_reason(controller: Controller) -> None:
    await record(controller, 2)
    await quarantine(controller)
    await refuses(
        grpc.StatusCode.INVALID_ARGUMENT,
        transition(controller, "ACTIVATE", override_attestation=True),
        field="override_attestation",
    )
    freed = await transition(controller, "RELEASE_FROM_QUARANTINE", override_attestation=True)
    assert freed.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE


async def test_resetting_the_agent_key_also_resets_the_attester_key(controller: Controller) -> None:
    await write(controller, AGENT_KEY, reconnect_pb2.AgentKey(public_key=KEY))
    baseline = attestation_pb2.AttestationBaseline(public_key=KEY)
    baseline.registers.add(register="r", value=register_value(1))
    await write(controller, ATTESTATION_BASELINE, baseline)
    await controller.stub.ResetAgentKey(node_pb2.ResetAgentKeyRequest(name="nodes/n1", reason="disk lost"))
    held = (await read(controller)).baseline
    assert not held.public_key
    assert [register.register for register in held.registers] == ["r"]


async def test_unresponsive_node_is_listed_as_unknown(controller: Controller) -> None:
    made = build_next_record(
        None,
        AttestationVerdict(AttestationEvidence.SILENT),
        build_expectation("r"),
        time.time_ns() // 1_000_000,
        "c",
        None,
    )
    assert made is not None
    await write(controller, ATTESTATION, made)
    assert await list_node_ids(controller, "attestation = UNKNOWN") == ["n1"]


async def test_operator_can_trigger_attestation_but_not_decide_the_outcome(tmp_path: Path) -> None:
    section = AccessSection("enforce", ("user:admin",))
    async with serve_root(tmp_path, access=section) as controller:
        await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain=ROOT, node_id="n1"), **ADMIN)
        binding = access_pb2.CreateRoleBindingRequest(
            domain=ROOT,
            binding_id="b1",
            spec=access_pb2.RoleBindingSpec(role=options_pb2.ROLE_OPERATOR, members=["user:alice"]),
        )
        await controller.stub.CreateRoleBinding(binding, **ADMIN)
        attestation, denied = controller.stub, grpc.StatusCode.PERMISSION_DENIED
        demand = attestation_pb2.AttestNodeRequest(name="nodes/n1")
        assert (await attestation.AttestNode(demand, **ALICE)).HasField("trigger_time")
        policy = attestation_pb2.UpdateAttestationPolicyRequest(policy={"name": POLICY, "spec": {}})
        await refuses(denied, attestation.UpdateAttestationPolicy(policy, **ALICE))
        acceptance = attestation_pb2.AcceptMeasurementsRequest(
            name="nodes/n1", measurements_digest=register_value(1), reason="why not"
        )
        await refuses(denied, attestation.AcceptMeasurements(acceptance, **ALICE))
        # An artifact that states measurements accepts them in advance.
        artifact = artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id="a1")
        artifact.spec.kind = supply_chain_pb2.ARTIFACT_KIND_PACKAGE
        artifact.spec.component, artifact.spec.version = "gateway", "2.0"
        artifact.spec.digest = register_value(1)
        await controller.stub.CreateArtifact(artifact, **ALICE)
        artifact.artifact_id = "a2"
        artifact.spec.measurements.files.add(name="/gateway", digest=register_value(1))
        await refuses(denied, controller.stub.CreateArtifact(artifact, **ALICE), role="domain-admin")
        stated = (await controller.stub.CreateArtifact(artifact, **ADMIN)).artifact
        # Nor can they be stated for another version.
        change = artifact_pb2.UpdateArtifactRequest(artifact={"name": stated.name, "spec": {"version": "3.0"}})
        await refuses(denied, controller.stub.UpdateArtifact(change, **ALICE), role="domain-admin")
        await quarantine(controller)
        release = node_pb2.TransitionNodeRequest(
            name="nodes/n1",
            transition=lifecycle_pb2.LIFECYCLE_TRANSITION_RELEASE_FROM_QUARANTINE,
            reason="it is fine",
            override_attestation=True,
        )
        await refuses(denied, controller.stub.TransitionNode(release, **ALICE), role="domain-admin")
        replacement = node_pb2.TransitionNodeRequest(
            name="nodes/n1",
            transition=lifecycle_pb2.LIFECYCLE_TRANSITION_REPLACE_HARDWARE,
            reason="another board",
            hardware=supply_chain_pb2.HardwareIdentity(serial="b2"),
        )
        await refuses(denied, controller.stub.TransitionNode(replacement, **ALICE), role="domain-admin")
        freed = (await controller.stub.TransitionNode(release, **ADMIN)).node
        assert freed.lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE
