"""Tests impact analysis. Dependents of a failed vertex are affected, and are lost if they have no alternative path."""

from hypothesis import given

from controller.features.graph.traversal import AffectedVertex, find_affected
from controller.fleet.graph.vertices import Edge
from tests.unit.controller.features.graph.graphs import edge, incoming_edges, outgoing_edges
from tests.unit.controller.features.graph.random_graphs import EDGES


def impact(edges: set[Edge], *failing: str, depth: int = 32) -> list[AffectedVertex]:
    found, truncated = find_affected(set(failing), incoming_edges(edges), outgoing_edges(edges), lambda v: True, depth)
    assert not truncated
    return found


def naive_reverse(edges: set[Edge], failing: str) -> set[str]:
    reached = {failing}
    while grown := {e.start for e in edges if e.end in reached} - reached:
        reached |= grown
    return reached - {failing}


def naive_lost(edges: set[Edge], failing: str) -> set[str]:
    lost = {failing}
    starts = {e.start for e in edges}
    while grown := {v for v in starts - lost if all(e.end in lost for e in edges if e.start == v)}:
        lost |= grown
    return lost - {failing}


@given(edges=EDGES)
def test_affected_and_lost_vertices_match_a_naive_model(edges: set[Edge]) -> None:
    found = impact(edges, "a")
    assert {impact.vertex for impact in found} == naive_reverse(edges, "a")
    assert {impact.vertex for impact in found if impact.lost} == naive_lost(edges, "a")
    assert [(e.distance, e.vertex) for e in found] == sorted((e.distance, e.vertex) for e in found)
    by_name = {impact.vertex: impact.distance for impact in found} | {"a": 0}
    for affected in found:
        assert by_name[affected.via] == affected.distance - 1
        assert Edge(affected.vertex, affected.via, edge("a", "b").type) in edges


def test_mutually_dependent_vertices_are_affected_but_not_lost() -> None:
    found = impact({edge("b", "c"), edge("c", "b"), edge("b", "a")}, "a")
    assert [(impact.vertex, impact.lost) for impact in found] == [("b", False), ("c", False)]


def test_alternative_path_is_counted() -> None:
    edges = {edge("n", "relay"), edge("n", "other"), edge("m", "n")}
    (n, m) = impact(edges, "relay")
    assert (n.vertex, n.lost, n.remaining, n.via) == ("n", False, 1, "relay")
    assert (m.vertex, m.lost, m.distance) == ("m", False, 2)
    (n, m) = impact(edges, "relay", "other")
    assert n.lost
    assert m.lost


def test_search_respects_depth_and_limit() -> None:
    chain = {edge(f"v{i + 1}", f"v{i}") for i in range(9)}
    assert len(impact(chain, "v0", depth=3)) == 3
    found, truncated = find_affected({"v0"}, incoming_edges(chain), outgoing_edges(chain), lambda v: True, 32, limit=4)
    assert (len(found), truncated) == (4, True)


def test_search_stops_at_a_vertex_that_does_not_propagate_failure() -> None:
    chain = {edge("node", "child"), edge("child", "parent")}
    found, _ = find_affected({"parent"}, incoming_edges(chain), outgoing_edges(chain), lambda v: v != "child", 32)
    assert [impact.vertex for impact in found] == ["child"]
