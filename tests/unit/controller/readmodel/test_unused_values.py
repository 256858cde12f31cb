"""The node columns drop the values that no node has, which renumbers the codes that their readers use."""

import asyncio
from typing import Any

import numpy as np
import pytest

from controller.features.rollouts.nodes import NodeClass, RolloutNodes
from controller.features.rollouts.rollout import Rollout
from controller.features.supply.sboms.pending_nodes import PendingNodes
from controller.fleet.assignment.record import Assignment
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.supply.installed import InstalledComponent
from controller.readmodel.columns import NodeColumns
from controller.readmodel.grouping import Grouping
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot
from controller.readmodel.subset import build_subset
from souverix.v1 import rollout_pb2
from tests.support.fakes.memory_controller import ROOT, root_controller

NODE_COUNT = 8
ROWS = np.arange(NODE_COUNT)


async def drop_unused_values(columns: NodeColumns) -> None:
    """Lets other tasks run between slices, as `LiveColumns` does."""
    for _ in columns.drop_unused_values():
        await asyncio.sleep(0)


def build_node(number: int) -> NodeSummary:
    assignment = Assignment()
    assignment.steps.add().reason = name = str(number)
    return NodeSummary(
        ROOT,
        governing_policy=name,
        labels=(("pair", name),),
        installed=(InstalledComponent("app", name),),
        steps=assignment.SerializeToString(),
    )


def put_nodes(columns: NodeColumns, first: int) -> list[str]:
    """Gives the nodes consecutive values, and returns those."""
    for row in range(NODE_COUNT):
        columns.put(f"n{row}", build_node(first + row))
    return [str(first + row) for row in range(NODE_COUNT)]


@pytest.fixture
def columns(monkeypatch: pytest.MonkeyPatch) -> NodeColumns:
    monkeypatch.setattr("controller.readmodel.columns.SPARE_VALUES", 2)
    columns = NodeColumns()
    put_nodes(columns, 10)
    return columns


async def test_values_do_not_accumulate(columns: NodeColumns) -> None:
    for first in range(20, 200, 10):
        put_nodes(columns, first)
        await drop_unused_values(columns)
        assert max(map(len, columns.values.values())) < 3 * NODE_COUNT
        for row in range(NODE_COUNT):
            assert columns.summary(row) == build_node(first + row)


async def test_values_of_deleted_nodes_are_dropped(columns: NodeColumns) -> None:
    for row in range(1, NODE_COUNT):
        columns.put(f"n{row}", None)
    await drop_unused_values(columns)
    assert columns.values["governing_policy"].values == ["", "10"]
    assert [summary for summary, _ in columns.summaries(ROWS[:2])] == [build_node(10), None]


async def test_rows_can_change_during_renumbering(columns: NodeColumns) -> None:
    async def add_nodes() -> None:
        for number in range(300):
            columns.put(f"new{number}", build_node(number))

    put_nodes(columns, 20)
    await asyncio.gather(drop_unused_values(columns), add_nodes())
    for number in range(300):
        assert columns.summary(NODE_COUNT + number) == build_node(number)


async def test_sliced_queries_survive_renumbering(columns: NodeColumns, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.readmodel.grouping.VALUES_PER_SLICE", 1)
    monkeypatch.setattr("controller.readmodel.subset.ROWS_PER_SLICE", 1)
    names, mask = put_nodes(columns, 20), columns.in_domains({ROOT})
    counts, subset, _ = await asyncio.gather(
        Grouping("policy").count_groups(Snapshot(columns, 0, {}), mask, NODE_COUNT),
        build_subset(columns, mask),
        drop_unused_values(columns),
    )
    assert [group.value for group in counts.groups] == names
    assert sorted(subset.totals.aggregate([1]).distributions["governing_policy"]) == names


async def test_redundancy_groups_survive_renumbering(columns: NodeColumns) -> None:
    put_nodes(columns, 20)
    groups = GroupIndex(root_controller().state, columns, list)
    codes = groups.get_group_codes("pair", ROWS).tolist()
    await drop_unused_values(columns)
    assert groups.get_group_codes("pair", ROWS).tolist() == codes


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_sbom_index_sees_exactly_the_real_changes(columns: NodeColumns, is_indexed: bool) -> None:
    pending = PendingNodes(columns)
    pending.add_all()
    put_nodes(columns, 20)
    if is_indexed:
        pending.add_changed(ROWS)
    await drop_unused_values(columns)
    assert pending.add_changed(ROWS) != is_indexed


async def test_rollout_does_not_reuse_the_class_of_a_reassigned_code(
    columns: NodeColumns, monkeypatch: pytest.MonkeyPatch
) -> None:
    def classify(_: Rollout, assignment: Assignment, **__: Any) -> NodeClass:
        return NodeClass(revision=assignment.steps[0].reason)

    monkeypatch.setattr("controller.features.rollouts.nodes._classify_for_job", classify)
    rollout = Rollout(DomainRollout(ROOT, ROOT, "jobs/j"), rollout_pb2.RolloutStrategy())
    nodes, snapshot = RolloutNodes(root_controller().state, rollout), Snapshot(columns, 0, {})
    nodes.classify(snapshot, ROWS)
    names = put_nodes(columns, 20)
    await drop_unused_values(columns)
    assert [group.revision for group in nodes.classify(snapshot, ROWS).classes] == names
