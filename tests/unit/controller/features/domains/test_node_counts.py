"""Tests the recorded counts and baselines of drifting and absent nodes."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.features.domains import node_counts
from controller.features.domains.api import DomainMethods
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.node_counts import HOURS_PER_DAY, NodeCountRecorder, NodeCounts
from controller.features.domains.point_history import PointHistory
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


@pytest.fixture
def history(controller: Controller) -> PointHistory[NodeCounts]:
    """The recorder's history."""
    directory = controller.replica.config.controller.data_dir / "node-counts"
    return PointHistory(directory, NodeCounts, HOURS_PER_DAY)


@pytest.fixture
async def counts(controller: Controller, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeCountRecorder]:
    monkeypatch.setattr(node_counts, "POLL_INTERVAL_S", 0.01)
    recorder = NodeCountRecorder(controller.replica)
    running = asyncio.create_task(recorder.run(controller.replica.journal()))
    yield recorder
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert recorder.baselines == {}


async def test_absent_and_drifting_nodes_are_counted(
    controller: Controller, history: PointHistory[NodeCounts], counts: NodeCountRecorder
) -> None:
    desired = node_pb2.DesiredState(components=app("2.0.0"))
    for node in ("here", "away"):
        request = node_pb2.CreateNodeRequest(node_id=node, domain=ROOT, desired_state=desired)
        await controller.stub.CreateNode(request)
    away = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED)
    old = node_pb2.ActualState(components=running_app("1.0.0"))
    for aspect, body in ((LINK_STATE, away), (ACTUAL_STATE, old)):
        await controller.replica.journal().submit(
            lambda p, a=aspect, b=body: p.write(ROOT, "nodes/away", a, b, principal="node:away")
        )
    await controller.replica.nodes.catch_up()
    hour = int(time.time()) // 3600
    await until(lambda: any(sample[1:] == (1, 1) for sample in history.read(ROOT, hour, hour + 2, 1)), "both numbers")


async def test_domain_reports_its_baseline_counts(
    controller: Controller, history: PointHistory[NodeCounts], counts: NodeCountRecorder
) -> None:
    request = domain_pb2.GetDomainRequest(name=f"domains/{ROOT}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    replica = controller.replica
    methods = DomainMethods(replica, list, LagRecorder(replica, list), counts)
    assert not (await methods.get_domain(request, as_caller())).domain.HasField("usual_node_counts")

    now = int(time.time()) // 3600
    for hour in range(now - 3 * HOURS_PER_DAY, now - 10):
        is_new = hour > now - HOURS_PER_DAY
        history.add({ROOT: NodeCounts(hour, 500 if is_new else 1, 600 if is_new else 40)})
    later = NodeCountRecorder(replica)
    methods = DomainMethods(replica, list, LagRecorder(replica, list), later)
    running = asyncio.create_task(later.run(replica.journal()))
    await until(lambda: later.baselines, "what is usual")
    usual = (await methods.get_domain(request, as_caller())).domain.usual_node_counts
    running.cancel()
    assert (usual.drifting_node_count, usual.absent_node_count) == (3, 40)
