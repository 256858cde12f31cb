"""Graphs for tests, made of pairs of letters."""

from collections.abc import Callable, Iterable

from controller.fleet.graph.vertices import Edge, EdgeType

EdgesOf = Callable[[str], list[Edge]]


def edge(start: str, end: str) -> Edge:
    return Edge(start, end, EdgeType.SIGNALING)


def both_ways(edges: Iterable[Edge]) -> EdgesOf:
    unique_edges = sorted(set(edges))
    return lambda vertex: [e for e in unique_edges if vertex in (e.start, e.end)]


def outgoing_edges(edges: Iterable[Edge]) -> EdgesOf:
    unique_edges = sorted(set(edges))
    return lambda vertex: [e for e in unique_edges if e.start == vertex]


def incoming_edges(edges: Iterable[Edge]) -> EdgesOf:
    unique_edges = sorted(set(edges))
    return lambda vertex: [e for e in unique_edges if e.end == vertex]
