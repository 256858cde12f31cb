"""Tests that the BASIC view, built from the read model's columns, is consistent with the full view."""

from collections.abc import Iterable
from copy import deepcopy
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict
from hypothesis import given
from hypothesis import strategies as st

from controller.features.nodes.basic_view import can_fill_basic_view, fill_basic_view, reduce_to_basic_view
from controller.fleet.state_view import timestamp
from controller.readmodel.live_columns import LiveColumns
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.identifiers import Aspect
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.output.table import Wide
from souverix.cli.results import format_row
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.builders.components import running_app
from tests.support.examples import examples
from tests.unit.controller.harness import Controller
from tests.unit.controller.readmodel.column_checks import Follower, column_contents
from tests.unit.controller.readmodel.fleets import PartitionedFreshness, twins
from tests.unit.controller.readmodel.reporting_fleets import ReportingFleet

TABLE = {name: source for name, source in NODES.columns.items() if not isinstance(name, Wide)}

DAY_MS = 86_400_000


class VisitingFleet(ReportingFleet):
    """Some of its nodes connect at intervals."""

    def _link(self) -> tuple[Aspect, Any]:
        aspect, link = super()._link()
        if self.rng.random() < 0.5:
            link.mode = connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
            return_ms = self.controller.now_ms + self.rng.choice((-DAY_MS, 1, 900 * DAY_MS))
            link.return_time.CopyFrom(timestamp(return_ms))
        return aspect, link


def values(document: Any) -> Any:
    """Leaves out empty messages."""
    if not isinstance(document, dict):
        return document
    return {key: kept for key, value in document.items() if (kept := values(value)) != {}}


def basic_values(nodes: Iterable[node_pb2.Node]) -> list[Any]:
    copies = [*map(deepcopy, nodes)]
    for node in copies:
        reduce_to_basic_view(node)
        for spec in node.effective_desired_state.desired_state.components.values():
            spec.ClearField("configuration")
    return [values(MessageToDict(node)) for node in copies]


@examples(percent=30)
@given(seed=st.integers(0, 10_000), is_cut_off=st.booleans())
def test_basic_view_has_the_same_values_and_table_as_the_full_view(seed: int, is_cut_off: bool) -> None:
    fleet = VisitingFleet(seed, nodes=6)
    follower = Follower(fleet.controller)
    for _ in range(80):
        fleet.step()
        follower.follow()
        follower.settle()
    now_ms = fleet.controller.now_ms
    unknown = {"edge-a1": now_ms - DAY_MS} if is_cut_off else {}
    whole = twins(follower.state, now_ms, unknown)
    summaries = column_contents(follower.live.columns)
    assert summaries.keys() == whole.keys()
    freshness = PartitionedFreshness(follower.state, now_ms, unknown)
    for node_id, summary in summaries.items():
        assert summary is not None
        if can_fill_basic_view(summary, freshness):
            basic = node_pb2.Node()
            fill_basic_view(basic, node_id, summary, freshness)
            assert [values(MessageToDict(basic))] == basic_values([whole[node_id]])
            assert format_row(TABLE, basic) == format_row(TABLE, whole[node_id])


async def test_a_list_shows_changes_that_the_columns_do_not_have_yet(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write(node: str, aspect: Aspect, body: Any) -> None:
        await root.replica.journal().submit(
            lambda p: p.write("global", f"nodes/{node}", aspect, body, principal=f"node:{node}")
        )

    for node in ("a", "b"):
        spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, tags=["lab"])
        await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node, spec=spec))
        await write(node, ACTUAL_STATE, node_pb2.ActualState(components=running_app("1")))
    await root.stub.ListNodes(node_pb2.ListNodesRequest())
    monkeypatch.setattr(LiveColumns, "refresh_slice", lambda *_: False)
    await write("b", LINK_STATE, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_AUTONOMOUS"))

    reply = await root.stub.ListNodes(node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_BASIC))
    assert reply.read_model.pending_node_count == 1
    assert [node.connectivity.link.mode for node in reply.nodes] == [
        connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED,
        connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS,
    ]
    assert [node.actual_state.reported_version for node in reply.nodes] == ["1", "1"]
    assert [values(MessageToDict(node)) for node in reply.nodes] == basic_values(reply.nodes)


@pytest.mark.parametrize(
    ("fields", "tags"),
    [
        ({}, []),
        ({"view": "NODE_VIEW_FULL"}, ["lab"]),
        ({"read_mask": {"paths": ["spec"]}}, ["lab"]),
        ({"read_mask": {"paths": ["spec"]}, "view": "NODE_VIEW_BASIC"}, []),
    ],
)
async def test_the_basic_view_is_the_default_without_a_read_mask(
    root: Controller, fields: dict[str, Any], tags: list[str]
) -> None:
    spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, tags=["lab"])
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(spec=spec))

    [node] = (await root.stub.ListNodes(node_pb2.ListNodesRequest(**fields))).nodes

    assert node.spec == node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, tags=tags)
