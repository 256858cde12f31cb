"""Tests automatic lifecycle transitions: batching, debouncing, failover and precedence of operator decisions."""

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from controller.config.sections import DomainLifecycleSection, LifecycleSection
from controller.errors.exceptions import JournalClosed
from controller.features.lifecycle.reconciler import LifecycleReconciler
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from federation.events.aspects import LIFECYCLE
from federation.writes.proposal import Proposal
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import (
    draft_connected_node,
    draft_link_state,
    draft_node,
    draft_report,
    draft_transition,
    lifecycle_stage,
    submit,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

AT_ONCE = LifecycleSection(degrade_after_s=0.05, recover_after_s=0.05)
PATIENT = LifecycleSection(degrade_after_s=3600, recover_after_s=3600)
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
REPLAYING = connectivity_pb2.CONNECTIVITY_MODE_REPLAYING
DEGRADED = node_pb2.RUNTIME_HEALTH_DEGRADED


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


@contextlib.asynccontextmanager
async def run_reconciler(controller: Controller, section: LifecycleSection) -> AsyncIterator[None]:
    """Runs the reconciler in the current leadership term."""
    controller.replica.config = dataclasses.replace(controller.replica.config, lifecycle=section)
    leader_task = LifecycleReconciler(controller.replica)
    task = asyncio.create_task(leader_task.run(controller.replica.journal()))
    try:
        yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def went(controller: Controller, node: str = "n1") -> list[LifecycleStage]:
    writes = controller.replica.histories.get_transitions(f"nodes/{node}", LIFECYCLE)
    return [get_lifecycle_stage(write.body()) for write in writes]


async def wait_for_reconciler(controller: Controller) -> None:
    """Waits until the reconciler has processed all earlier writes, by waiting for a new node to become active."""
    node = f"witness-{controller.replica.state.next_offset}"
    await submit(controller, lambda p: draft_connected_node(p, node))
    await until(lambda: lifecycle_stage(controller, node) is LifecycleStage.ACTIVE)


async def test_new_node_is_enrolled_on_admission_and_activated_by_its_first_report(controller: Controller) -> None:
    async with run_reconciler(controller, PATIENT):
        await submit(controller, lambda p: draft_node(p, "n1"))
        await wait_for_reconciler(controller)
        assert lifecycle_stage(controller) is LifecycleStage.PROVISIONING
        await submit(controller, lambda p: draft_link_state(p, "n1"))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ENROLLED)
        await submit(controller, lambda p: draft_report(p, "n1", DEGRADED))
        await wait_for_reconciler(controller)
        assert lifecycle_stage(controller) is LifecycleStage.ENROLLED
        await submit(controller, lambda p: draft_report(p, "n1"))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ACTIVE)
    last = controller.replica.histories.get_transitions("nodes/n1", LIFECYCLE)[-1]
    assert last.principal == last.body().decided_by == "controller:global-control"
    assert last.body().reason == "agent reported health OK"


async def test_a_thousand_node_transitions_are_batched_into_few_commits(controller: Controller) -> None:
    nodes = [f"n{number}" for number in range(1000)]
    async with run_reconciler(controller, PATIENT):
        for first in range(0, 1000, 250):
            some = nodes[first : first + 250]
            await submit(controller, *(partial(draft_connected_node, node=node) for node in some))
        written = controller.replica.state.next_offset
        await until(lambda: all(lifecycle_stage(controller, node) is LifecycleStage.ACTIVE for node in nodes))
        assert controller.replica.state.next_offset - written <= 200
    assert went(controller, "n7") == [LifecycleStage.PROVISIONING, LifecycleStage.ENROLLED, LifecycleStage.ACTIVE]


async def test_health_reports_degrade_and_recover_a_node(controller: Controller) -> None:
    async with run_reconciler(controller, AT_ONCE):
        await submit(controller, lambda p: draft_connected_node(p, "n1"))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ACTIVE)
        await submit(controller, lambda p: draft_report(p, "n1", DEGRADED))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.DEGRADED)
        await submit(controller, lambda p: draft_report(p, "n1"))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ACTIVE)


async def test_last_report_of_a_connected_node_is_reevaluated_after_a_delay(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that was already unhealthy when its maintenance ended does not report its health again."""
    monkeypatch.setattr("controller.fleet.lifecycle.evidence.REPORTED_WITHIN_MS", 500)
    monkeypatch.setattr("controller.features.lifecycle.reconciler.REPORTED_WITHIN_MS", 500)
    end_ms = time.time_ns() // 1_000_000 + 3_600_000
    async with run_reconciler(controller, AT_ONCE):
        await submit(controller, *(partial(draft_connected_node, node=node) for node in ("n1", "away")))
        await until(lambda: {lifecycle_stage(controller, n) for n in ("n1", "away")} == {LifecycleStage.ACTIVE})

        def decide(proposal: Proposal) -> None:
            for node in ("n1", "away"):
                draft_transition(proposal, node, LifecycleTrigger.ENTER_MAINTENANCE, expire_ms=end_ms)
                draft_report(proposal, node, DEGRADED)
            draft_link_state(proposal, "away", AUTONOMOUS)

        await submit(controller, decide)
        leave = LifecycleTrigger.LEAVE_MAINTENANCE
        await submit(controller, *(partial(draft_transition, node=n, transition=leave) for n in ("n1", "away")))
        assert lifecycle_stage(controller) is LifecycleStage.ACTIVE
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.DEGRADED)
        assert lifecycle_stage(controller, "away") is LifecycleStage.ACTIVE


async def test_transient_or_replayed_health_causes_no_transition(controller: Controller) -> None:
    async with run_reconciler(controller, PATIENT):
        await submit(controller, lambda p: draft_connected_node(p, "n1"))
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ACTIVE)
        await submit(controller, lambda p: draft_report(p, "n1", DEGRADED))
        await wait_for_reconciler(controller)
    async with run_reconciler(controller, AT_ONCE):
        await submit(
            controller, lambda p: draft_link_state(p, "n1", REPLAYING), lambda p: draft_report(p, "n1", DEGRADED)
        )
        await submit(controller, lambda p: draft_report(p, "n1"), lambda p: draft_link_state(p, "n1"))
        await wait_for_reconciler(controller)
    assert went(controller) == [LifecycleStage.PROVISIONING, LifecycleStage.ENROLLED, LifecycleStage.ACTIVE]


async def test_next_leader_completes_pending_transitions(controller: Controller) -> None:
    await submit(controller, lambda p: draft_connected_node(p, "n1"))
    async with run_reconciler(controller, PATIENT):
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.ACTIVE)
        await submit(controller, lambda p: draft_report(p, "n1", DEGRADED))
        await wait_for_reconciler(controller)
        assert lifecycle_stage(controller) is LifecycleStage.ACTIVE
    async with run_reconciler(controller, AT_ONCE):
        await until(lambda: lifecycle_stage(controller) is LifecycleStage.DEGRADED)


async def test_superseded_leader_makes_no_transitions(controller: Controller) -> None:
    await submit(controller, lambda p: draft_connected_node(p, "n1"))
    journal = controller.replica.journal()
    await journal.close()
    before = controller.replica.state.next_offset
    with pytest.raises(JournalClosed):
        await journal.submit(lambda p: None)
    task = asyncio.create_task(LifecycleReconciler(controller.replica).run(journal))
    done, _ = await asyncio.wait([task], timeout=0.5)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert not done
    assert controller.replica.state.next_offset == before


async def test_manual_transitions_are_not_overridden(controller: Controller) -> None:
    async with run_reconciler(controller, AT_ONCE):
        await submit(controller, *(partial(draft_connected_node, node=n) for n in ("n1", "n2", "n3")))
        await until(lambda: all(lifecycle_stage(controller, n) is LifecycleStage.ACTIVE for n in ("n1", "n2", "n3")))
        end_ms = time.time_ns() // 1_000_000 + 3_600_000

        def decide(proposal: Proposal) -> None:
            draft_transition(proposal, "n1", LifecycleTrigger.ENTER_MAINTENANCE, expire_ms=end_ms)
            draft_transition(proposal, "n2", LifecycleTrigger.QUARANTINE, exit_condition="new seal")
            draft_transition(proposal, "n3", LifecycleTrigger.DEGRADE)
            for node in ("n1", "n2"):
                draft_report(proposal, node, DEGRADED)
            draft_report(proposal, "n3")

        await submit(controller, decide)
        await wait_for_reconciler(controller)
        await wait_for_reconciler(controller)
    assert lifecycle_stage(controller, "n1") is LifecycleStage.MAINTENANCE_SCHEDULED
    assert lifecycle_stage(controller, "n2") is LifecycleStage.QUARANTINED
    assert lifecycle_stage(controller, "n3") is LifecycleStage.DEGRADED


async def test_domain_can_require_manual_enrollment(controller: Controller) -> None:
    own = DomainLifecycleSection(domain=ROOT, enrollment="by-operator")
    async with run_reconciler(controller, LifecycleSection(domains=(own,))):
        await submit(controller, lambda p: draft_connected_node(p, "n1"))
        await submit(
            controller,
            lambda p: draft_connected_node(p, "n2"),
            lambda p: draft_transition(p, "n2", LifecycleTrigger.ENROLL),
        )
        await until(lambda: lifecycle_stage(controller, "n2") is LifecycleStage.ACTIVE)
    assert lifecycle_stage(controller) is LifecycleStage.PROVISIONING
