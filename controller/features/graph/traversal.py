"""Breadth-first graph searches: neighborhoods and failure impact.

Results are sorted by distance and then by name, so that all controllers return the same result.

In an impact search, a vertex is affected if it depends on a failing vertex directly or transitively. It is lost only if
all of its outgoing edges lead to failing or lost vertices. For example, given the edges a -> x, b -> a and b -> y, a
failure of x affects both a and b. Vertex a is lost, while b has one remaining edge.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from controller.fleet.graph.vertices import Edge

#: Maximum number of vertices in a result: more than a UI can display, but few enough to compute within a second.
MAX_VERTICES = 10_000

#: Returns the edges of a vertex: outgoing, incoming or both, as the query requires.
EdgeLookup = Callable[[str], Iterable[Edge]]


@dataclass(slots=True)
class Neighborhood:
    """The subgraph around a root vertex.

    `edges[i]` contains the edges between `vertices[i]` and earlier vertices. `indexes` maps each vertex to its index.
    """

    vertices: list[str]
    distances: list[int]
    edges: list[list[Edge]]
    truncated: bool = False
    indexes: dict[str, int] = field(default_factory=dict)


def find_neighborhood(
    root: str,
    get_edges: EdgeLookup,
    depth: int,
    is_included: Callable[[str], bool] = lambda vertex: True,
    limit: int = MAX_VERTICES,
) -> Neighborhood:
    """Returns the subgraph around a vertex. Each edge appears once, even if the graph has cycles.

    Args:
        root: The vertex to start from.
        get_edges: Returns the edges to follow from a vertex.
        depth: The maximum distance from the root, in edges.
        is_included: Filters vertices. The search does not continue through excluded vertices.
        limit: The maximum number of vertices.
    """
    neighborhood = Neighborhood([root], [0], [[]], indexes={root: 0})
    emitted_edges: set[Edge] = set()
    layer = [root]
    for distance in range(1, depth + 1):
        next_layer: dict[str, None] = {}
        layer_edges: list[Edge] = []
        for vertex in layer:
            for edge in get_edges(vertex):
                if edge in emitted_edges:
                    continue
                other = edge.other(vertex)
                if other not in neighborhood.indexes and other not in next_layer:
                    if not is_included(other):
                        continue
                    if len(neighborhood.vertices) + len(next_layer) >= limit:
                        neighborhood.truncated = True
                        continue
                    next_layer[other] = None
                emitted_edges.add(edge)
                layer_edges.append(edge)
        layer = sorted(next_layer)
        for vertex in layer:
            neighborhood.indexes[vertex] = len(neighborhood.vertices)
            neighborhood.vertices.append(vertex)
            neighborhood.distances.append(distance)
            neighborhood.edges.append([])
        for edge in sorted(layer_edges):
            later_index = max(neighborhood.indexes[edge.start], neighborhood.indexes[edge.end])
            neighborhood.edges[later_index].append(edge)
        if not layer:
            break
    return neighborhood


@dataclass(frozen=True, slots=True)
class AffectedVertex:
    """One vertex that depends on a failing vertex."""

    vertex: str
    distance: int
    #: The next hop on the shortest path to the failure. Ties are broken by name.
    via: str
    lost: bool
    #: The number of outgoing edges of this type that still work.
    remaining: int


def find_affected(
    failing_vertices: Collection[str],
    incoming: Callable[[str], Iterable[Edge]],
    outgoing: Callable[[str], Iterable[Edge]],
    propagates: Callable[[str], bool],
    depth: int,
    limit: int = MAX_VERTICES,
) -> tuple[list[AffectedVertex], bool]:
    """Returns the vertices affected by a failure, sorted by distance and name, and whether the list is truncated.

    Args:
        failing_vertices: The vertices that fail.
        incoming: Returns a vertex's incoming edges of a single type.
        outgoing: Returns a vertex's outgoing edges of the same type.
        propagates: Returns whether an affected vertex in turn affects its dependents.
        depth: The maximum distance from a failing vertex, in edges.
        limit: The maximum number of affected vertices.
    """
    distances = dict.fromkeys(failing_vertices, 0)
    predecessors: dict[str, str] = {}
    affected_vertices: list[str] = []
    truncated = False
    layer = sorted(failing_vertices)
    for step in range(1, depth + 1):
        next_layer: dict[str, str] = {}
        for vertex in layer:
            if vertex not in failing_vertices and not propagates(vertex):
                continue
            for edge in incoming(vertex):
                start = edge.start
                if start in distances:
                    continue
                if start in next_layer:
                    next_layer[start] = min(next_layer[start], vertex)
                elif len(affected_vertices) + len(next_layer) < limit:
                    next_layer[start] = vertex
                else:
                    truncated = True
        layer = sorted(next_layer)
        for start in layer:
            distances[start] = step
            predecessors[start] = next_layer[start]
        affected_vertices.extend(layer)
        if not layer:
            break
    working_edge_counts = _count_working_edges(failing_vertices, affected_vertices, outgoing, propagates)
    results = [
        AffectedVertex(
            name, distances[name], predecessors[name], working_edge_counts[name] == 0, working_edge_counts[name]
        )
        for name in affected_vertices
    ]
    return results, truncated


def _count_working_edges(
    failing_vertices: Collection[str],
    affected_vertices: list[str],
    outgoing: Callable[[str], Iterable[Edge]],
    propagates: Callable[[str], bool],
) -> dict[str, int]:
    """Returns each affected vertex's number of working edges after all failures have propagated."""
    working_edge_counts: dict[str, int] = {}
    dependents: dict[str, list[str]] = {}
    for vertex in affected_vertices:
        ends = [edge.end for edge in outgoing(vertex)]
        working_edge_counts[vertex] = len(ends)
        for end in ends:
            dependents.setdefault(end, []).append(vertex)
    lost_vertices = list(failing_vertices)
    for vertex in lost_vertices:
        for start in dependents.get(vertex, ()):
            working_edge_counts[start] -= 1
            if working_edge_counts[start] == 0 and start not in failing_vertices and propagates(start):
                lost_vertices.append(start)
    return working_edge_counts
