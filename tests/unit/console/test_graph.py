"""The graph's URL state, relationship lanes and row limit."""

from typing import Any
from urllib.parse import parse_qsl

from souverix.console.pages.graph.flows import LANE_PX, MAX_LANES, Flows
from souverix.console.pages.graph.links import SyncStatus, describe_sync
from souverix.console.pages.graph.state import MAX_TOGGLES, GraphState
from souverix.console.pages.graph.tree import MAX_ROWS_PER_DOMAIN, FleetTree
from souverix.v1 import graph_pb2


def edge(source: str, target: str) -> graph_pb2.Edge:
    fields: dict[str, Any] = {"from": source, "to": target}
    return graph_pb2.Edge(**fields)


def test_url_keeps_the_latest_toggles_and_the_other_parameters() -> None:
    state = GraphState({"colour": "drift"})
    names = [f"groups/zone//type {number}" for number in range(2 * MAX_TOGGLES)]
    for name in names:
        state = GraphState(dict(parse_qsl(state.toggle_url(name, is_expanded=False)[1:])))
    assert (state.colour, state.expanded) == ("drift", names[MAX_TOGGLES:])


def test_short_flows_share_a_lane_and_a_long_flow_goes_around_them() -> None:
    flows = Flows("abcd", [edge("a", "d"), edge("a", "b"), edge("d", "c")])
    lanes = {part.edge.to: part.x // LANE_PX for row in "abcd" for part in flows.segments[row]}
    assert lanes == {"b": 1, "c": 1, "d": 2}
    outer, inner = flows.segments["a"]
    assert outer.x > inner.x
    assert outer.y < inner.y
    assert flows.is_complete


def test_the_first_flows_are_drawn_if_not_all_fit() -> None:
    edges = [edge("a", target) for target in "gfedcb"]
    flows = Flows("abcdefg", edges)
    assert flows.edges == edges[:MAX_LANES]
    assert not flows.is_complete


def test_a_domain_with_many_groups_keeps_the_failed_and_the_selected_one() -> None:
    reply = graph_pb2.GetGroupedGraphResponse()
    reply.entries.add(vertex="domains/zone", expanded=True).domain.id = "zone"
    for number in range(50):
        name = f"groups/zone//{number}"
        vertex = reply.vertices.add(name=name, kind=graph_pb2.VERTEX_KIND_GROUP, domain="zone")
        vertex.group.failed_node_count = int(number == 40)
    tree = FleetTree(reply, GraphState({"selected": "groups/zone//45"}))
    assert len(tree.root.children) == MAX_ROWS_PER_DOMAIN
    assert tree.root.has_more_rows
    assert tree.branches.keys() >= {"groups/zone//40", "groups/zone//45"}


def test_controller_that_never_connected_is_not_shown_as_syncing() -> None:
    entry = graph_pb2.OutlineEntry()
    entry.link.health.state = graph_pb2.EDGE_HEALTH_STATE_OK
    entry.link.direction = graph_pb2.SYNC_DIRECTION_BOTH
    assert describe_sync(entry) == SyncStatus("unknown", "never synced")
    entry.domain.as_of_time.seconds = 1
    assert describe_sync(entry) == SyncStatus("healthy", "syncing", is_open=True)
