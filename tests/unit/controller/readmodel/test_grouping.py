import numpy as np
import pytest

from controller.fleet.twin.component_views import ComponentVersions, to_component_versions
from controller.readmodel.columns import NodeColumns
from controller.readmodel.filter import Mask, compile_filter
from controller.readmodel.grouping import GroupCounts, Grouping
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from federation.errors import InvalidField
from souverix.v1 import connectivity_pb2, drift_pb2

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
DRIFTING = drift_pb2.DRIFT_STATE_DRIFTING


def agent(value: str) -> ComponentVersions:
    return to_component_versions({"agent": value}, "agent")


NODES = (
    NodeSummary("a", mode=LIVE, region="north", tags=("lab", "west"), labels=(("site", 'x "y"'),)),
    NodeSummary("a", mode=LIVE, region="north", tags=("lab",), drift_state=DRIFTING),
    NodeSummary("a", mode=5, region="south east", release=(agent("1.4.7"), agent("c"), "p"), conflicted=True),
    NodeSummary("b", release=(agent("1.4.7"), agent("other"), "p"), target_versions=agent("2"), labels=(("site", ""),)),
    NodeSummary("c", mode=LIVE, drift_state=DRIFTING),
)


@pytest.fixture
def at() -> Snapshot:
    columns = NodeColumns()
    for number, node in enumerate(NODES):
        columns.put(f"n{number}", node)
    return Snapshot(columns, 0, {"c": 0})


def everything(at: Snapshot) -> Mask:
    return at.columns.in_domains({"a", "b", "c"})


async def test_nodes_are_grouped_by_value_with_the_largest_group_first(at: Snapshot) -> None:
    sums = await Grouping("region").count_groups(at, everything(at), 10)
    assert [(group.value, group.counts) for group in sums.groups] == [
        ("", GroupCounts(nodes=2, drifting=1, not_live=1)),
        ("north", GroupCounts(nodes=2, drifting=1, not_live=0)),
        ("south east", GroupCounts(nodes=1, drifting=0, not_live=1)),
    ]
    assert sums.other == GroupCounts()
    assert sums.total == GroupCounts(nodes=5, drifting=2, not_live=2)


async def test_groups_beyond_the_limit_are_counted_together(at: Snapshot) -> None:
    sums = await Grouping("domain").count_groups(at, everything(at), 1)
    assert [group.value for group in sums.groups] == ["a"]
    assert sums.other == GroupCounts(nodes=2, drifting=1, not_live=1)


async def test_only_matching_nodes_are_counted(at: Snapshot) -> None:
    sums = await Grouping("mode").count_groups(at, at.columns.in_domains({"b"}), 10)
    assert [(group.value, group.counts.nodes) for group in sums.groups] == [("", 1)]
    nobody = await Grouping("mode").count_groups(at, at.columns.in_domains({"nowhere"}), 10)
    assert (nobody.groups, nobody.total) == ([], GroupCounts())


@pytest.mark.parametrize(
    "field",
    ["domain", "region", "version", "config_hash", "mode", "drift.state", "conflicted", "tags",
     "labels.site", "spec.labels.site", "component_type", "state", "policy", "components", "version.agent",
     "target_version.agent"],
)  # fmt: skip
async def test_the_filter_of_a_group_selects_its_nodes(at: Snapshot, field: str) -> None:
    sums = await Grouping(field).count_groups(at, everything(at), 10)
    assert sums.groups
    for group in sums.groups:
        found = compile_filter(group.condition)(at, ALL_ROWS) & everything(at)
        assert np.count_nonzero(found) == group.counts.nodes, group.condition


@pytest.mark.parametrize(
    "field", ["", "id", "labels", "report_time", "score", "colour", "region = x AND domain", "a b"]
)
def test_ungroupable_field_is_rejected(field: str) -> None:
    with pytest.raises(InvalidField, match="cannot group by"):
        Grouping(field)
