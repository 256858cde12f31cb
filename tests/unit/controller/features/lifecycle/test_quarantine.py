"""Tests that only nodes that violate their domain's rules for too long are quarantined."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.features.lifecycle.quarantine import QuarantineReconciler
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, DOMAIN_SPEC, LIFECYCLE
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, domain_pb2, lifecycle_pb2, node_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import (
    draft_connected_node,
    draft_report,
    draft_transition,
    lifecycle_stage,
    submit,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

FAILED = node_pb2.RUNTIME_HEALTH_FAILED
SOON = timedelta(milliseconds=100)
LATE = timedelta(hours=1)


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """The root's controller, with the reconciler under test."""
    async with serve_root(tmp_path) as controller:
        leader_task = QuarantineReconciler(controller.replica)
        task = asyncio.create_task(leader_task.run(controller.replica.journal()))
        yield controller
        assert not task.done()
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def rule(controller: Controller, **rules: Any) -> None:
    spec = domain_pb2.DomainSpec(quarantine=domain_pb2.QuarantineRules(**rules))

    def decide(proposal: Proposal) -> None:
        proposal.write(ROOT, f"domains/{ROOT}", DOMAIN_SPEC, spec, principal="user:alice")

    await submit(controller, decide)


def serve(proposal: Proposal, node: str, health: Any = node_pb2.RUNTIME_HEALTH_OK) -> None:
    """Activates a node that reports the given health."""
    draft_connected_node(proposal, node)
    for transition in (LifecycleTrigger.ENROLL, LifecycleTrigger.ACTIVATE):
        draft_transition(proposal, node, transition)
    draft_report(proposal, node, health)


def drift(proposal: Proposal, node: str) -> None:
    """Makes a node run an older major release than desired: a score of 5."""
    desired = node_pb2.DesiredState(components=app("2.0.0"))
    proposal.write(ROOT, f"nodes/{node}", DESIRED_STATE, desired, principal="user:alice")
    actual = node_pb2.ActualState(components=running_app("1.0.0"))
    proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, actual, principal=f"node:{node}")


async def test_a_node_that_stays_failed_is_quarantined(controller: Controller) -> None:
    await submit(controller, partial(serve, node="n1", health=FAILED), partial(serve, node="n2"))
    await rule(controller, failed_after=SOON)
    await until(lambda: lifecycle_stage(controller, "n1") is LifecycleStage.QUARANTINED)
    assert lifecycle_stage(controller, "n2") is LifecycleStage.ACTIVE
    entered: lifecycle_pb2.LifecycleState = LIFECYCLE.require(controller.replica.state, ROOT, "nodes/n1")
    assert entered.reason == "health FAILED for 0.1 s"
    assert entered.exit_condition == "the node's health is OK"
    assert entered.decided_by == "controller:global-control"
    audited = [item.write.body() for item in controller.replica.state.audits]
    quarantines = [(r.resource, r.reason) for r in audited if r.action == "node.quarantined"]
    assert quarantines == [(f"domains/{ROOT}/nodes/n1", "HEALTH_FAILED")]
    [ruled] = controller.audited("node.quarantined")
    assert (ruled.origin, ruled.changes[0].new_value) == (audit_pb2.AUDIT_ORIGIN_RULE, "QUARANTINED")


async def test_a_node_whose_drift_stays_high_is_quarantined(controller: Controller) -> None:
    await submit(controller, partial(serve, node="n1"), partial(drift, node="n1"))
    await rule(controller, drift_score=6, drift_after=SOON)
    await controller.clock.advance(seconds=10)
    assert lifecycle_stage(controller, "n1") is LifecycleStage.ACTIVE
    await rule(controller, drift_score=5, drift_after=SOON)
    await until(lambda: lifecycle_stage(controller, "n1") is LifecycleStage.QUARANTINED)


async def test_nodes_stay_in_service_without_a_rule_or_before_its_timeout(controller: Controller) -> None:
    await submit(controller, partial(serve, node="n1", health=FAILED))
    await controller.clock.advance(seconds=10)
    await rule(controller, drift_score=1, failed_after=LATE)
    await controller.clock.advance(seconds=10)
    assert lifecycle_stage(controller, "n1") is LifecycleStage.ACTIVE


async def test_released_node_is_quarantined_again_only_by_new_reports(controller: Controller) -> None:
    await submit(controller, partial(serve, node="n1", health=FAILED))
    await rule(controller, failed_after=SOON)
    await until(lambda: lifecycle_stage(controller, "n1") is LifecycleStage.QUARANTINED)
    release = LifecycleTrigger.RELEASE_FROM_QUARANTINE
    await submit(controller, lambda p: draft_transition(p, "n1", release))
    await controller.clock.advance(seconds=10)
    assert lifecycle_stage(controller, "n1") is LifecycleStage.ACTIVE
    await submit(controller, lambda p: draft_report(p, "n1", FAILED))
    await until(lambda: lifecycle_stage(controller, "n1") is LifecycleStage.QUARANTINED)
