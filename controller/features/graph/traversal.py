"""Searches a graph: what is around a vertex, the paths between two vertices, and what is affected when vertices fail.

Results are sorted by distance, then by name. So all controllers return the same result.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from controller.fleet.vertices import Edge

#: Most vertices in one result. This is more than anyone can display, and few enough to compose within a second.
MAX_VERTICES = 10_000

#: Returns the edges of a vertex: outgoing, incoming or both, as the query requires.
EdgesOf = Callable[[str], Iterable[Edge]]


@dataclass(slots=True)
class Neighborhood:
    """The result of a search. `edges[i]`: those between `vertices[i]` and earlier ones; `indexes`: their indices."""

    vertices: list[str]
    distances: list[int]
    edges: list[list[Edge]]
    truncated: bool = False
    indexes: dict[str, int] = field(default_factory=dict)


def neighborhood_of(
    root: str,
    edges_of: EdgesOf,
    depth: int,
    shows: Callable[[str], bool] = lambda vertex: True,
    limit: int = MAX_VERTICES,
) -> Neighborhood:
    """Returns everything within `depth` edges of the root. Vertices for which `shows` is False are left out, with
    everything that is reached only through them. Each edge is returned once, also in a cycle.
    """
    neighborhood = Neighborhood([root], [0], [[]], indexes={root: 0})
    emitted: set[Edge] = set()
    layer = [root]
    for distance in range(1, depth + 1):
        next_layer: dict[str, None] = {}
        layer_edges: list[Edge] = []
        for vertex in layer:
            for edge in edges_of(vertex):
                if edge in emitted:
                    continue
                other = edge.other(vertex)
                if other not in neighborhood.indexes and other not in next_layer:
                    if not shows(other):
                        continue
                    if len(neighborhood.vertices) + len(next_layer) >= limit:
                        neighborhood.truncated = True
                        continue
                    next_layer[other] = None
                emitted.add(edge)
                layer_edges.append(edge)
        layer = sorted(next_layer)
        for vertex in layer:
            neighborhood.indexes[vertex] = len(neighborhood.vertices)
            neighborhood.vertices.append(vertex)
            neighborhood.distances.append(distance)
            neighborhood.edges.append([])
        for edge in sorted(layer_edges):
            later = max(neighborhood.indexes[edge.start], neighborhood.indexes[edge.end])
            neighborhood.edges[later].append(edge)
        if not layer:
            break
    return neighborhood


#: Most edges that one search follows. This takes about 0.1 s.
MAX_STEPS = 20_000


def paths_between(
    start: str, end: str, edges_of: EdgesOf, depth: int, limit: int, max_steps: int = MAX_STEPS
) -> tuple[list[tuple[Edge, ...]], bool]:
    """Returns at most `limit` paths of at most `depth` edges, and whether the search was stopped at `max_steps`. No
    path visits a vertex twice. The shortest paths come first; paths of equal length are in the order of their edges.
    """
    paths: list[tuple[Edge, ...]] = []
    queue: deque[tuple[str, tuple[Edge, ...], frozenset[str]]] = deque(
        [(start, (), frozenset((start,)))]
    )
    steps = 0
    while queue:
        vertex, path, visited = queue.popleft()
        if len(path) >= depth:
            continue
        for edge in edges_of(vertex):
            steps += 1
            if steps > max_steps:
                return paths, True
            other = edge.other(vertex)
            if other in visited:
                continue
            longer = (*path, edge)
            if other == end:
                paths.append(longer)
                if len(paths) >= limit:
                    return paths, False
            else:
                queue.append((other, longer, visited | {other}))
    return paths, False


@dataclass(frozen=True, slots=True)
class Affected:
    """One vertex that depends on a failing vertex."""

    vertex: str
    distance: int
    #: The next vertex on the shortest path; the first by name if there are several.
    via: str
    lost: bool
    #: Number of edges of this type that still work.
    remaining: int


def affected_by(
    failing: Collection[str],
    into: Callable[[str], Iterable[Edge]],
    out_of: Callable[[str], Iterable[Edge]],
    passes_on: Callable[[str], bool],
    depth: int,
    limit: int = MAX_VERTICES,
) -> tuple[list[Affected], bool]:
    """Returns the vertices that are affected when `failing` fail, sorted by distance, then by name, and whether `limit`
    cut off the result.

    `into` and `out_of` return edges of one type only. If `passes_on` is False for a vertex, the vertex itself is
    affected, but not the vertices that depend on it.
    """
    distance = dict.fromkeys(failing, 0)
    via: dict[str, str] = {}
    order: list[str] = []
    truncated = False
    layer = sorted(failing)
    for step in range(1, depth + 1):
        next_layer: dict[str, str] = {}
        for vertex in layer:
            if vertex not in failing and not passes_on(vertex):
                continue
            for edge in into(vertex):
                start = edge.start
                if start in distance:
                    continue
                if start in next_layer:
                    next_layer[start] = min(next_layer[start], vertex)
                elif len(order) + len(next_layer) < limit:
                    next_layer[start] = vertex
                else:
                    truncated = True
        layer = sorted(next_layer)
        for start in layer:
            distance[start] = step
            via[start] = next_layer[start]
        order.extend(layer)
        if not layer:
            break
    remaining = _remaining(failing, order, out_of, passes_on)
    affected = [Affected(v, distance[v], via[v], remaining[v] == 0, remaining[v]) for v in order]
    return affected, truncated


def _remaining(
    failing: Collection[str],
    order: list[str],
    out_of: Callable[[str], Iterable[Edge]],
    passes_on: Callable[[str], bool],
) -> dict[str, int]:
    """Returns the number of edges that still work for each affected vertex, after all losses have spread."""
    remaining: dict[str, int] = {}
    dependents: dict[str, list[str]] = {}
    for vertex in order:
        ends = [edge.end for edge in out_of(vertex)]
        remaining[vertex] = len(ends)
        for end in ends:
            dependents.setdefault(end, []).append(vertex)
    lost = list(failing)
    for vertex in lost:
        for start in dependents.get(vertex, ()):
            remaining[start] -= 1
            if remaining[start] == 0 and start not in failing and passes_on(start):
                lost.append(start)
    return remaining
