"""Tests the bounded search for simple paths between two vertices."""

from __future__ import annotations

from itertools import pairwise, permutations

from hypothesis import given
from hypothesis import strategies as st

from controller.features.graph.traversal import paths_between
from controller.fleet.vertices import Edge
from tests.unit.controller.features.graph.graphs import both_ways, edge, outgoing_edges

SMALL = st.sets(
    st.builds(edge, st.sampled_from("abcde"), st.sampled_from("abcde")).filter(lambda e: e.start != e.end), max_size=12
)


@given(edges=SMALL)
def test_all_simple_paths_are_found_shortest_first(edges: set[Edge]) -> None:
    found, given_up = paths_between("a", "e", outgoing_edges(edges), 8, 1_000)
    assert not given_up
    expected = {
        tuple(edge(one, other) for one, other in pairwise(way))
        for length in range(4)
        for between in permutations("bcd", length)
        for way in [("a", *between, "e")]
        if all(edge(one, other) in edges for one, other in pairwise(way))
    }
    assert set(found) == expected
    assert [len(way) for way in found] == sorted(len(way) for way in found)


def test_paths_can_follow_edges_in_reverse_on_request() -> None:
    edges = {edge("b", "a"), edge("b", "c")}
    assert paths_between("a", "c", outgoing_edges(edges), 8, 3) == ([], False)
    assert paths_between("a", "c", both_ways(edges), 8, 3)[0] == [(edge("b", "a"), edge("b", "c"))]


def test_search_reports_when_it_hits_its_limit() -> None:
    names = [f"v{i}" for i in range(12)]
    edges = {edge(one, other) for one in names for other in names if one != other}
    assert paths_between("v0", "nowhere", outgoing_edges(edges), 12, 3, max_steps=500) == ([], True)
    assert paths_between("v0", "v5", outgoing_edges(edges), 1, 3)[0] == [(edge("v0", "v5"),)]
