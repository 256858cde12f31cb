"""Counts the work that a rollout in child zones causes at the root."""

from collections import Counter
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest

from controller.app import FEATURES
from controller.features.rollouts import coalescing
from controller.features.rollouts.counts import count_nodes
from controller.fleet.state_view import committed_state
from controller.readmodel.node_summary import SummaryDraft
from federation.events import aspects
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.rollouts.rollout_steps import COMPLETED, NAME, get_rollout, start_rollout
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.benchmarks.growth.million import rollout_zone

pytestmark = pytest.mark.federation

ZONES = ("a", "b")
NODES = 96


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    async with run_controller_tree(tmp_path) as tree:
        tree.add(ROOT)
        for zone in ZONES:
            tree.add(zone, ROOT).features = (*FEATURES, rollout_zone.install)
        await tree.start()
        await tree[ROOT].clock.advance(seconds=5)
        for zone in ZONES:
            items = [{"node_id": f"{zone}-{n}", "spec": {}} for n in range(NODES // len(ZONES))]
            await tree[zone].stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))
        await tree[ROOT].clock.advance(seconds=5)
        yield tree


async def start_measured_rollout(root: Controller, *, max_unavailable: int, soak_s: float) -> None:
    spec = node_pb2.ComponentSpec()
    spec.configuration.update({"limit": 400})
    await start_rollout(
        root,
        target={rollout_zone.COMPONENT: spec},
        max_unavailable=max_unavailable,
        soak_time=timedelta(seconds=soak_s),
    )


async def test_events_commits_and_reads_per_node(tree: ControllerTree) -> None:
    root = tree[ROOT]
    first_offset = root.state.next_offset
    with mock.patch.object(SummaryDraft, "finish", autospec=True, side_effect=SummaryDraft.finish) as summarize:
        await start_measured_rollout(root, max_unavailable=NODES // 2, soak_s=1)
        await root.clock.advance(seconds=25)

    status = await get_rollout(root)
    assert (status.state, count_nodes(status.waves, "succeeded")) == (COMPLETED, NODES)
    commits = await root.replica.read_commits(first_offset, 2**24)
    assert commits[-1].offset + 1 == root.state.next_offset
    events = Counter(
        event_pb2.Event.FromString(event).WhichOneof("body")
        for commit in commits
        for batch in commit.batches
        for event in batch.events
    )
    reads = sum(committed_state(call.args[0].state_view) is root.state for call in summarize.call_args_list)
    assert events.pop(aspects.NODE_ASSIGNMENT) == 3 * NODES
    assert events.pop(aspects.ACTUAL_STATE) == events.pop(aspects.LOCAL_EVENT) == NODES
    assert events.total() <= 0.7 * NODES
    assert len(commits) <= 0.6 * NODES
    # A step's start and the node's report each need a full read, but most nodes share one between them.
    assert NODES <= reads <= 1.75 * NODES


async def test_coalesced_progress_is_recorded_without_a_further_change(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coalescing, "INTERVAL_PER_CHILD_MS", 20_000)
    monkeypatch.setattr(coalescing, "MAX_INTERVAL_MS", 20_000)
    root, shares = tree[ROOT], [NAME.replace(f"{ROOT}/policies/", f"{zone}/policies/{ROOT}.") for zone in ZONES]

    async def count_soaking(*names: str) -> int:
        return sum([count_nodes((await get_rollout(root, name)).waves, "soaking") for name in names])

    await start_measured_rollout(root, max_unavailable=8, soak_s=600)
    await root.clock.advance(seconds=10)
    assert await count_soaking(NAME) < await count_soaking(*shares) == 8

    await root.clock.advance(seconds=20)
    assert await count_soaking(NAME) == 8
