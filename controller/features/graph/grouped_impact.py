"""Computes the impact of a vertex failure on a grouped graph.

Failures propagate between individual nodes and are then summed per group, because one node's dependency does not apply
to the rest of its group. Group members without declared edges are interchangeable, so they are treated as one vertex.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from functools import partial

from controller.features.graph.grouped import GroupedGraph
from controller.features.graph.reads import DEPENDENCY_TYPES, MAX_DEPTH, propagates_failure
from controller.features.graph.traversal import AffectedVertex, find_affected
from controller.fleet.graph.vertices import DOMAINS, NODES, Edge, EdgeType, make_vertex_name
from souverix.v1 import graph_pb2


def add_impacts(graph: GroupedGraph, vertex: str) -> None:
    """Adds the impact of a failure of `vertex` to the graph's response."""
    if not graph.covers(vertex):
        return
    group_sizes = Counter({name: message.group.node_count for name, message in graph.vertices.items()})
    vertex_by_endpoint = {end: graph.resolve_vertex(end) for edge in graph.declared for end in (edge.start, edge.end)}
    group_by_node = {end: group for end, group in vertex_by_endpoint.items() if group_sizes[group]}
    group_sizes.subtract(group_by_node.values())
    uplinks = graph.uplinks | {node: graph.uplinks[group] for node, group in group_by_node.items()}
    failing_vertices = graph.topology.get_failure_group(vertex)
    failing_vertices |= {
        name
        for name, message in graph.vertices.items()
        if make_vertex_name(DOMAINS, message.domain) in failing_vertices
    }
    failing_vertices |= {node for node, group in group_by_node.items() if group in failing_vertices}
    dependents = list(_propagate_failure(graph, failing_vertices, uplinks))
    impacted_vertices = failing_vertices | {dependent.vertex for _, dependent in dependents}
    impacts: dict[tuple[str, EdgeType], graph_pb2.GroupedImpact] = {}
    for edge_type, dependent in dependents:
        name = graph.find_visible(graph.resolve_vertex(dependent.vertex))
        empty_impact = graph_pb2.GroupedImpact(vertex=name, edge_type=graph_pb2.EdgeType.Name(edge_type))
        impact = impacts.setdefault((name, edge_type), empty_impact)
        count = 1 if dependent.vertex.startswith(f"{NODES}/") else group_sizes[dependent.vertex]
        impact.node_count += count
        if dependent.lost:
            impact.lost_node_count += count
            bypasses = graph.topology.outgoing(dependent.vertex, (EdgeType.BYPASS,))
            impact.bypass_node_count += count * any(edge.end not in impacted_vertices for edge in bypasses)
    sorted_impacts = sorted(impacts.values(), key=lambda entry: (-entry.node_count, entry.vertex))
    graph.reply.impacts.extend(graph.truncate(sorted_impacts))


def _propagate_failure(
    graph: GroupedGraph, failing_vertices: set[str], uplinks: Mapping[str, str]
) -> Iterator[tuple[EdgeType, AffectedVertex]]:
    topology = graph.topology
    downlinks = defaultdict(list)
    for start, end in uplinks.items():
        downlinks[end].append(Edge(start, end, EdgeType.CONTROL))

    def incoming(type_: EdgeType, vertex: str) -> Iterator[Edge]:
        yield from topology.filter_visible(topology.declared.into(vertex), (type_,))
        if type_ is EdgeType.CONTROL:
            yield from downlinks[vertex]

    def outgoing(type_: EdgeType, vertex: str) -> list[Edge]:
        # Groups do not exist in the topology. A group's only edge is its uplink.
        return [*topology.outgoing(vertex, (type_,))] or [Edge(vertex, uplinks[vertex], type_)]

    for type_ in DEPENDENCY_TYPES:
        dependents, is_truncated = find_affected(
            failing_vertices, partial(incoming, type_), partial(outgoing, type_), propagates_failure, MAX_DEPTH
        )
        graph.reply.truncated |= is_truncated
        yield from ((type_, dependent) for dependent in dependents)
