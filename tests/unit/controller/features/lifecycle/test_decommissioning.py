"""Tests the automatic and manual steps of the decommissioning checklist."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from controller.features.lifecycle import decommissioning
from controller.features.lifecycle.decommissioning import DecommissionReconciler
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger
from controller.fleet.revocation import entries
from federation.events import aspects
from federation.events.aspects import COMMAND, DELIVERY
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.trust.files import ReloadedCredentials
from souverix.v1 import command_pb2, lifecycle_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import draft_node, draft_transition, lifecycle_stage, submit
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

LIFECYCLE = Key(ROOT, "nodes/n1", aspects.LIFECYCLE)
MOVED = lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED
EXPORTED = lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED


@pytest.fixture
async def controller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Controller]:
    """A controller with the node n1, which it decommissions."""
    monkeypatch.setattr(decommissioning, "POLL_INTERVAL_S", 0.3)
    async with serve_root(tmp_path) as controller:
        await submit(controller, lambda p: draft_node(p, "n1"))
        await submit(controller, lambda p: draft_transition(p, "n1", LifecycleTrigger.START_DECOMMISSION))
        leader_task = DecommissionReconciler(controller.replica)
        task = asyncio.create_task(leader_task.run(controller.replica.journal()))
        yield controller
        assert not task.done()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def commands(controller: Controller) -> list[records_pb2.CommandRecord]:
    state = controller.replica.state
    keys = (Key(ROOT, subject, COMMAND) for subject in state.iter_subjects(ROOT, "commands"))
    found = [write for key in keys if (write := state.winner(key))]
    return [write.body() for write in sorted(found, key=lambda write: write.hlc)]


async def answer(controller: Controller, number: int, state: str, **output: str) -> None:
    """Answers the node's command with this number, once the controller has recorded its pending delivery."""
    await until(lambda: len(commands(controller)) == number)
    command_id = commands(controller)[-1].command_id
    key = Key(ROOT, f"commands/{command_id}/n1", DELIVERY)
    await until(lambda: controller.replica.state.winner(key) is not None)
    delivery = command_pb2.Delivery(command_id=command_id, node="n1", state=f"DELIVERY_STATE_{state}")
    delivery.output.update(output)
    journal = controller.replica.journal()
    await journal.submit(lambda p: p.write(*key, delivery, principal="controller:test"))


def confirm(step: lifecycle_pb2.DecommissionStep) -> Callable[[Proposal], None]:
    return lambda p: draft_transition(p, "n1", LifecycleTrigger.CONFIRM_DECOMMISSION_STEP, step=step)


async def test_node_runs_its_steps_in_order_and_is_retired(controller: Controller) -> None:
    await answer(controller, 1, "SUCCEEDED")
    await answer(controller, 2, "SUCCEEDED", digest="sha256:12")
    assert [command.action.complete_step.step for command in commands(controller)] == [MOVED, EXPORTED]
    await until(lambda: lifecycle_stage(controller) is LifecycleStage.RETIRED)
    reasons = [
        write.body().reason for write in controller.replica.histories.get_transitions("nodes/n1", aspects.LIFECYCLE)
    ]
    assert any("digest sha256:12" in reason for reason in reasons)
    audited = [item.write.body() for item in controller.replica.state.audits]
    assert [record.reason for record in audited if record.action == "node.decommission_step"] == [
        lifecycle_pb2.DecommissionStep.Name(step) for step in (1, 2, 3, 4)
    ]


async def test_steps_that_the_node_cannot_run_are_left_to_the_operator(controller: Controller) -> None:
    await answer(controller, 1, "REJECTED")
    await controller.clock.advance(seconds=10)
    assert lifecycle_stage(controller) is LifecycleStage.DECOMMISSIONING_GRACEFUL
    assert len(commands(controller)) == 1
    await submit(controller, confirm(MOVED), confirm(EXPORTED))
    await until(lambda: lifecycle_stage(controller) is LifecycleStage.RETIRED)


async def test_certificates_are_revoked_unless_the_revocation_limit_is_reached(
    controller: Controller, certificate_tree: CertificateTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    revocations = controller.replica.revocations
    controller.replica.credentials = ReloadedCredentials(certificate_tree.controller(ROOT))
    room = entries.MAX_ACTIVE_REVOCATIONS
    monkeypatch.setattr(entries, "MAX_ACTIVE_REVOCATIONS", 0)
    await submit(controller, confirm(MOVED), confirm(EXPORTED))
    await controller.clock.advance(seconds=10)
    assert lifecycle_stage(controller) is LifecycleStage.DECOMMISSIONING_GRACEFUL
    monkeypatch.setattr(entries, "MAX_ACTIVE_REVOCATIONS", room)
    await until(lambda: lifecycle_stage(controller) is LifecycleStage.RETIRED)
    revoked = revocations.get_active(ROOT, "revocations/identity-node-n1")
    assert revoked is not None
    assert revoked.reason == "the node is decommissioned"
