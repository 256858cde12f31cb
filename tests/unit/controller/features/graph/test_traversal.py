"""Tests that neighbourhood traversal is deterministic, bounded and equal to a naive search, even with cycles."""

from hypothesis import given
from hypothesis import strategies as st

from controller.features.graph.traversal import find_neighborhood
from controller.fleet.graph.vertices import Edge
from tests.unit.controller.features.graph.graphs import both_ways, edge, outgoing_edges
from tests.unit.controller.features.graph.random_graphs import EDGES


def naive_distances(edges: set[Edge], root: str, depth: int, *, directed: bool) -> dict[str, int]:
    distances = {root: 0}
    for step in range(1, depth + 1):
        for vertex in [v for v, d in distances.items() if d == step - 1]:
            for graph_edge in edges:
                if graph_edge.start == vertex:
                    distances.setdefault(graph_edge.end, step)
                elif graph_edge.end == vertex and not directed:
                    distances.setdefault(graph_edge.start, step)
    return distances


@given(edges=EDGES, depth=st.integers(0, 6), directed=st.booleans())
def test_traversal_matches_a_naive_search(edges: set[Edge], depth: int, directed: bool) -> None:
    found = find_neighborhood("a", (outgoing_edges if directed else both_ways)(edges), depth)
    expected = naive_distances(edges, "a", depth, directed=directed)
    assert dict(zip(found.vertices, found.distances, strict=True)) == expected
    assert found.vertices == sorted(expected, key=lambda v: (expected[v], v))
    inner = {v for v, d in expected.items() if d < depth}
    listed_edges = [other_edge for edges_ in found.edges for other_edge in edges_]
    assert len(listed_edges) == len(set(listed_edges))
    assert set(listed_edges) == {e for e in edges if e.start in inner or (e.end in inner and not directed)}
    for place, edges_ in enumerate(found.edges):
        for graph_edge in edges_:
            assert place == max(found.vertices.index(graph_edge.start), found.vertices.index(graph_edge.end))
    assert not found.truncated


@given(edges=EDGES, limit=st.integers(1, 8))
def test_limit_truncates_and_flags_the_result(edges: set[Edge], limit: int) -> None:
    whole = find_neighborhood("a", both_ways(edges), 8)
    part = find_neighborhood("a", both_ways(edges), 8, limit=limit)
    assert len(part.vertices) <= limit
    assert part.truncated == (len(whole.vertices) > limit)
    assert set(part.vertices) <= set(whole.vertices)


def test_hidden_vertices_are_not_traversed() -> None:
    edges = both_ways([edge("a", "b"), edge("b", "c")])
    assert find_neighborhood("a", edges, 5, lambda v: v != "b").vertices == ["a"]
