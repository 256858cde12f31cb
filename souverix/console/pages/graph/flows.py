"""Routes declared relationships through vertical lanes beside the tree, as `git log --graph` does with branches.

Each row draws only its own part of every lane, so the server does not need to know how tall the rows are. Flows are
routed shortest first, and each uses the innermost lane that is free in all of its rows. For example, flows between
rows 1-2 and rows 3-4 share the first lane, and a flow between rows 1-4 goes around both in the second lane.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from souverix.console.pages.graph.links import edge_source
from souverix.v1 import graph_pb2

#: The number of lanes that fit beside the tree.
MAX_LANES = 4

#: The distance between lanes, the distance between the lines that attach to one row, and the middle of those lines.
LANE_PX, PORT_PX, MIDDLE_PX = 16, 10, 24


class Segment(NamedTuple):
    """The part of a flow in one row. Its lane is at `x`, and if the flow attaches to the row, it does so at `y`."""

    edge: graph_pb2.Edge
    x: int
    y: int
    continues_up: bool
    continues_down: bool
    is_source: bool
    is_target: bool


class Flows:
    """The lanes for `edges`, between the vertices in `rows`. If not all edges fit, earlier ones take precedence."""

    def __init__(self, rows: Sequence[str], edges: Iterable[graph_pb2.Edge]) -> None:
        self._rows = rows
        self._row_numbers = {name: number for number, name in enumerate(rows)}
        #: The edges that are drawn.
        self.edges: list[graph_pb2.Edge] = []
        #: The segments in each row, by vertex name.
        self.segments: defaultdict[str, list[Segment]] = defaultdict(list)
        self.width_px = 0
        edges = list(edges)
        drawable = [edge for edge in edges if self._span(edge)]
        routes = self._route(sorted(drawable, key=lambda edge: len(self._span(edge))))
        if len(routes) < len(drawable):
            routes = self._route(drawable)
        for edge, lane in routes:
            self._add_segments(edge, LANE_PX * (lane + 1))
        for segments in self.segments.values():
            _spread_ports(segments)
        self.is_complete = len(routes) == len(edges)

    def attaches_to(self, row: str) -> bool:
        """Returns whether a flow starts or ends in a row."""
        return any(segment.is_source or segment.is_target for segment in self.segments[row])

    def _span(self, edge: graph_pb2.Edge) -> range:
        """Returns the row numbers that an edge passes, which are none unless both of its ends are drawn."""
        start, end = self._row_numbers.get(edge_source(edge)), self._row_numbers.get(edge.to)
        if start is None or end is None:
            return range(0)
        return range(min(start, end), max(start, end) + 1)

    def _route(self, edges: Iterable[graph_pb2.Edge]) -> list[tuple[graph_pb2.Edge, int]]:
        """Returns the edges that fit, each with its lane."""
        lanes = [set[int]() for _ in range(MAX_LANES)]
        routes = []
        for edge in edges:
            span = self._span(edge)
            for lane, used_rows in enumerate(lanes):
                if used_rows.isdisjoint(span):
                    used_rows.update(span)
                    routes.append((edge, lane))
                    break
        return routes

    def _add_segments(self, edge: graph_pb2.Edge, x: int) -> None:
        self.edges.append(edge)
        self.width_px = max(self.width_px, x + LANE_PX // 2)
        span = self._span(edge)
        for number in span:
            row = self._rows[number]
            self.segments[row].append(
                Segment(
                    edge,
                    x,
                    MIDDLE_PX,
                    continues_up=number > span[0],
                    continues_down=number < span[-1],
                    is_source=row == edge_source(edge),
                    is_target=row == edge.to,
                )
            )


def _spread_ports(segments: list[Segment]) -> None:
    """Gives each flow that attaches to a row its own `y`, in an order in which these flows do not cross."""
    segments.sort(key=lambda part: (part.continues_down, -part.x if part.continues_down else part.x))
    attached = [index for index, part in enumerate(segments) if part.is_source or part.is_target]
    top = MIDDLE_PX - (len(attached) - 1) * PORT_PX // 2
    for port, index in enumerate(attached):
        segments[index] = segments[index]._replace(y=top + port * PORT_PX)
