"""What fails with a vertex of a grouped graph.

Losses are followed from node to node, and summed up afterwards: that one node of a group depends on another group says
nothing of the others. Only the nodes without a declared edge are all alike, and are followed as one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from functools import partial

from controller.features.graph.grouped import GroupedGraph
from controller.features.graph.reads import LOSABLE, MAX_DEPTH, passes_on
from controller.features.graph.traversal import Affected, affected_by
from controller.fleet.vertices import DOMAINS, NODES, Edge, EdgeType, make_vertex_name
from souverix.v1 import graph_pb2


def add_impacts(graph: GroupedGraph, vertex: str) -> None:
    """Adds to the reply of a graph what depends on one of its vertices."""
    if vertex not in graph.vertices:
        return
    sizes = Counter({name: each.group.node_count for name, each in graph.vertices.items()})
    ends = {end: graph.vertex_of(end) for edge in graph.declared for end in (edge.start, edge.end)}
    group_of = {end: group for end, group in ends.items() if sizes[group]}
    sizes.subtract(group_of.values())
    uplinks = graph.uplinks | {node: graph.uplinks[group] for node, group in group_of.items()}
    failing = graph.surroundings.within(vertex)
    failing |= {
        name
        for name, each in graph.vertices.items()
        if make_vertex_name(DOMAINS, each.domain) in failing
    }
    failing |= {node for node, group in group_of.items() if group in failing}
    affected = list(_affected(graph, failing, uplinks))
    touched = failing | {each.vertex for _, each in affected}
    impacts: dict[tuple[str, EdgeType], graph_pb2.GroupedImpact] = {}
    for type_, each in affected:
        name = graph.vertex_of(each.vertex)
        empty = graph_pb2.GroupedImpact(vertex=name, edge_type=graph_pb2.EdgeType.Name(type_))
        impact = impacts.setdefault((name, type_), empty)
        count = 1 if each.vertex.startswith(f"{NODES}/") else sizes[name]
        impact.node_count += count
        if each.lost:
            impact.lost_node_count += count
            bypasses = graph.surroundings.out_of(each.vertex, (EdgeType.BYPASS,))
            impact.bypass_node_count += count * any(edge.end not in touched for edge in bypasses)
    ordered = sorted(impacts.values(), key=lambda each: (-each.node_count, each.vertex))
    graph.reply.impacts.extend(graph.bounded(ordered))


def _affected(
    graph: GroupedGraph, failing: set[str], uplinks: Mapping[str, str]
) -> Iterator[tuple[EdgeType, Affected]]:
    surroundings = graph.surroundings
    below = defaultdict(list)
    for start, end in uplinks.items():
        below[end].append(Edge(start, end, EdgeType.CONTROL))

    def into(type_: EdgeType, vertex: str) -> Iterator[Edge]:
        yield from surroundings.visible(surroundings.declared.into(vertex), (type_,))
        if type_ is EdgeType.CONTROL:
            yield from below[vertex]

    def out_of(type_: EdgeType, vertex: str) -> list[Edge]:
        # The surroundings know no groups. These have one edge.
        return [*surroundings.out_of(vertex, (type_,))] or [Edge(vertex, uplinks[vertex], type_)]

    for type_ in LOSABLE:
        affected, is_cut_off = affected_by(
            failing, partial(into, type_), partial(out_of, type_), passes_on, MAX_DEPTH
        )
        graph.reply.truncated |= is_cut_off
        yield from ((type_, each) for each in affected)
