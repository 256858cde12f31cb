"""Tests lifecycle RPCs: validation, recorded transitions and maintenance expiry."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from controller.features.lifecycle.maintenance import MaintenanceExpiry
from controller.rpc.host import Host
from souverix.protojson import parse_message
from souverix.v1 import domain_pb2, lifecycle_pb2, node_pb2, supply_chain_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import FEATURES, expect_rpc_error, serve_root
from tools.lab.waiting import DEADLINE_S

ALICE = (("souverix-principal", "user:alice"),)


def maintenance_expiry(host: Host) -> None:
    host.run_on_leader(MaintenanceExpiry(host.replica))


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """The root's controller with the node n1, just registered."""
    async with serve_root(tmp_path, (*FEATURES, maintenance_expiry)) as controller:
        hardware = supply_chain_pb2.HardwareIdentity(serial="HW-1")
        await controller.stub.CreateNode(
            node_pb2.CreateNodeRequest(node_id="n1", spec=node_pb2.NodeSpec(hardware=hardware, tags=["lab"]))
        )
        yield controller


def transition_request(transition: str, **fields: Any) -> node_pb2.TransitionNodeRequest:
    return node_pb2.TransitionNodeRequest(name="nodes/n1", transition=f"LIFECYCLE_TRANSITION_{transition}", **fields)


async def move(controller: Controller, *transitions: str, **fields: Any) -> Any:
    reply = None
    for transition in transitions:
        request = transition_request(transition, **fields)
        reply = await controller.stub.TransitionNode(request, metadata=ALICE)
    return reply


async def timeline(controller: Controller) -> list[Any]:
    """The states that the node has entered, oldest first."""
    request = node_pb2.ListEventsRequest(node="n1", aspects=["lifecycle"])
    events = reversed((await controller.stub.ListEvents(request)).events)
    return [parse_message(MessageToDict(e.record.document), lifecycle_pb2.LifecycleState()) for e in events]


async def test_node_lists_its_allowed_transitions(controller: Controller) -> None:
    await move(controller, "ENROLL", "ACTIVATE")
    await move(controller, "QUARANTINE", reason="a bad seal", exit_condition="a good one")
    reply = await controller.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))
    allowed = list(map(lifecycle_pb2.LifecycleTransition.Name, reply.allowed_transitions))
    assert "LIFECYCLE_TRANSITION_RELEASE_FROM_QUARANTINE" in allowed
    assert "LIFECYCLE_TRANSITION_ENTER_MAINTENANCE" not in allowed


async def test_a_node_is_enrolled_activated_and_quarantined_with_a_timeline(controller: Controller) -> None:
    await move(controller, "ENROLL", "ACTIVATE")
    reply = await move(controller, "QUARANTINE", reason="firmware differs", exit_condition="firmware 2.1.3")
    assert reply.receipt.controller == "global-control"
    lifecycle = reply.node.lifecycle
    assert lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED
    assert (lifecycle.decided_by, lifecycle.exit_condition) == ("user:alice", "firmware 2.1.3")
    phases = [entered.phase for entered in await timeline(controller)]
    assert phases == [
        lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING,
        lifecycle_pb2.LIFECYCLE_PHASE_ENROLLED,
        lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE,
        lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED,
    ]
    domain = domain_pb2.GetDomainRequest(name=f"domains/{ROOT}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    summary = (await controller.stub.GetDomain(domain)).domain.summary
    assert [(p.phase, p.node_count) for p in summary.phases] == [(lifecycle.phase, 1)]


async def test_illegal_transition_is_rejected_with_a_list_of_legal_ones(controller: Controller) -> None:
    error = await expect_rpc_error(controller.stub.TransitionNode(transition_request("ACTIVATE")))
    assert error.code is grpc.StatusCode.FAILED_PRECONDITION
    assert error.info.metadata["state"] == "PROVISIONING"
    assert "ENROLL" in error.info.metadata["legal"].split(", ")
    assert "ENROLL" in error.message
    assert len(await timeline(controller)) == 1


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (transition_request("UNSPECIFIED"), "transition"),
        (transition_request("QUARANTINE", reason="x"), "exit_condition"),
        (transition_request("ENROLL", reason="x" * 2000), "reason"),
        (transition_request("ENTER_MAINTENANCE"), "expire_time"),
    ],
)
async def test_invalid_input_error_identifies_the_field(controller: Controller, request_: Any, field: str) -> None:
    error = await expect_rpc_error(controller.stub.TransitionNode(request_))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_transitions_support_etags_retries_and_validate_only(controller: Controller) -> None:
    stale = transition_request("ENROLL", etag="stale")
    error = await expect_rpc_error(controller.stub.TransitionNode(stale))
    assert error.code is grpc.StatusCode.ABORTED
    tried = await controller.stub.TransitionNode(transition_request("ENROLL", validate_only=True))
    assert tried.node.lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_ENROLLED
    assert not tried.HasField("receipt")
    first = await controller.stub.TransitionNode(transition_request("ENROLL", request_id="r1"))
    again = await controller.stub.TransitionNode(transition_request("ENROLL", request_id="r1"))
    assert again.receipt.repeated_request
    assert again.node.etag == first.node.etag
    unchanged = transition_request("ACTIVATE", etag=first.node.etag)
    assert (await controller.stub.TransitionNode(unchanged)).node.etag != first.node.etag


async def test_maintenance_expires_automatically(controller: Controller) -> None:
    await move(controller, "ENROLL", "ACTIVATE")
    request = transition_request("ENTER_MAINTENANCE", reason="new fan")
    request.expire_time.FromMilliseconds(time.time_ns() // 1_000_000 + 300)
    reply = await controller.stub.TransitionNode(request)
    assert reply.node.lifecycle.state == "MAINTENANCE_SCHEDULED"
    async with asyncio.timeout(DEADLINE_S):
        while True:
            last = (await timeline(controller))[-1]
            if not last.state:
                break
            await asyncio.sleep(0.02)
    assert last.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE
    assert last.previous_state == "MAINTENANCE_SCHEDULED"
    assert last.decided_by == "controller:global-control"


async def test_temporary_clock_jump_does_not_expire_maintenance(controller: Controller) -> None:
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n2"))
    ends_ms = {"nodes/n1": 3_600_000, "nodes/n2": 2_000}
    for name, span_ms in ends_ms.items():
        for transition in ("ENROLL", "ACTIVATE", "ENTER_MAINTENANCE"):
            request = transition_request(transition, reason="new fan")
            request.name = name
            if transition == "ENTER_MAINTENANCE":
                request.expire_time.FromMilliseconds(time.time_ns() // 1_000_000 + span_ms)
            await controller.stub.TransitionNode(request)
    controller.clock.set_wall_clock(ahead_s=86_400)

    async def state(name: str) -> str:
        request = node_pb2.GetNodeRequest(name=name)
        node = (await controller.stub.GetNode(request)).node
        return str(node.lifecycle.state)

    async with asyncio.timeout(DEADLINE_S):
        while True:
            if not await state("nodes/n2"):
                break
            await asyncio.sleep(0.02)
    assert await state("nodes/n1") == "MAINTENANCE_SCHEDULED"


async def test_replacing_hardware_preserves_the_twin_and_its_history(controller: Controller) -> None:
    await move(controller, "ENROLL")
    fresh = supply_chain_pb2.HardwareIdentity(serial="HW-2")
    reply = await move(controller, "REPLACE_HARDWARE", reason="broken", hardware=fresh)
    assert reply.node.spec.hardware.serial == "HW-2"
    assert list(reply.node.spec.tags) == ["lab"]
    entered = await timeline(controller)
    assert len(entered) == 3
    assert entered[-1].replaced_hardware.serial == "HW-1"
