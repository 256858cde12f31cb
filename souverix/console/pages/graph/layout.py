"""Computes the layout of the fleet graph, in pixels. The algorithm is specific to Souverix.

Two invariants hold: no line crosses a label, and positions do not depend on health, so nothing moves when a link fails.

Domains are nested boxes. Inside a box, control edges run from left to right: controller, relays, node groups. Sync
links run down the left margin, and traffic flows run down the right margin in vertical lanes. Flows are routed shortest
first, and each uses the innermost lane that is free over its vertical span. For example, flows between rows 1-2 and
rows 3-4 share the first lane, and a flow between rows 1-4 goes around both in the second lane.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from souverix.console.pages.graph.fleet import HEALTHS, FleetGraph, edge_health, edge_source
from souverix.formatting import aggregate_health
from souverix.v1 import graph_pb2
from souverix.v1.domain_pb2 import Domain

#: The heights of a domain title, a vertex card and a tile, and the gap between shapes.
TITLE, CARD, TILE, GAP = 38, 44, 52, 10

#: The widths of the vertex cards, and the minimum length of a line between two cards.
CONTROLLER, RELAY, GROUP, LINE = 184, 124, 184, 44

#: Offsets from a domain's left edge to its controller, to the trunk line that leads to its children, and to the
#: children.
INSET, TRUNK, INDENT = 26, 38, 54

#: The distance between traffic lanes, and the average width of a character.
LANE, CHAR_WIDTH = 22, 7.2

#: If at least this many siblings are collapsed, they are drawn as tiles. About this many tiles fit in a row.
TILES = 6

#: By default, levels are expanded as long as the graph fits in this many rows, which is about two screens.
MAX_ROWS = 36

#: Minimum width of a graph with more than `MAX_ROWS` domains, so that nearly a hundred fit on one screen.
LARGE_GRAPH_WIDTH = 1020


@dataclass
class Shape:
    """A positioned vertex. `form` is "open", "folded" or "tile" for a domain, and "card" for any other vertex."""

    name: str
    form: str
    x: int
    y: int
    width: int
    height: int

    @property
    def right(self) -> int:
        """The x coordinate of the right edge."""
        return self.x + self.width

    @property
    def middle(self) -> int:
        """The y coordinate at which lines attach."""
        return self.y + (CARD if self.form == "card" else TITLE) // 2


class EdgeLine(NamedTuple):
    """The SVG path of a control or sync edge. A line with an empty `health` only connects other lines."""

    path: str
    health: str = ""
    is_sync: bool = False


class TrafficFlow(NamedTuple):
    """All declared edges of one type between two shapes, drawn as one path with a label at (`x`, `y`)."""

    start: str
    end: str
    type: int
    health: str
    path: str
    x: int
    y: int


def default_expanded_domains(fleet: FleetGraph) -> set[str]:
    """Returns the domains to expand by default: as many complete levels as fit in `MAX_ROWS`."""
    endpoints = {end for edge in fleet.declared for end in (edge_source(edge), edge.to)}
    with_traffic = {name for end in endpoints for name in fleet.ancestry(end)}
    expanded, level, rows = {fleet.root.id}, [fleet.root], 0.0
    while level:
        children = [child for domain in level for child in fleet.children[domain.id]]
        rows += len(level) + sum(
            1 if domain.name in with_traffic else 1 / TILES for domain in children
        )
        rows += sum(
            len(groups) or 1 for domain in level for groups in fleet.groups[domain.id].values()
        )
        if rows > MAX_ROWS:
            break
        expanded.update(domain.id for domain in level)
        level = children
    return expanded


class GraphLayout:
    """The layout of a fleet graph in which the domains in `expanded` show their contents."""

    def __init__(self, fleet: FleetGraph, expanded: Collection[str]) -> None:
        self._fleet, self._expanded = fleet, expanded
        #: Ordered from outer to inner. A relay gets a shape in every domain that it serves.
        self.shapes: list[Shape] = []
        self.lines: list[EdgeLine] = []
        self.flows: list[TrafficFlow] = []
        traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]] = defaultdict(list)
        for edge in fleet.declared:
            start, end = self.visible_vertex(edge_source(edge)), self.visible_vertex(edge.to)
            if start != end or start == edge.to:  # Skip edges inside a collapsed domain.
                traffic[start, end, edge.type] += edge.counts
        self._ports = Counter(name for start, end, _ in traffic for name in (start, end))
        depth = self._depth(fleet.root)
        self._relay_x = GAP + depth * INDENT + INSET + CONTROLLER + LINE
        right = self._relay_x + RELAY + LINE + GROUP + depth * GAP
        if len(fleet.domains) > MAX_ROWS:
            right = max(right, LARGE_GRAPH_WIDTH)
        self._group_x = right - depth * GAP - GROUP
        y = self._place_root(right)
        for name in sorted(self._ports.keys() - {shape.name for shape in self.shapes}):
            y = self._add_card(name, self._group_x, y, GROUP).y + CARD + GAP
        self.width, self.height = self._route_flows(traffic, right) + GAP, y

    def visible_vertex(self, name: str) -> str:
        """Returns the outermost collapsed domain that hides a vertex, or the vertex itself if it is visible."""
        domains = reversed(self._fleet.ancestry(name)[1:])
        return next(
            (domain for domain in domains if self._fleet.domain_id(domain) not in self._expanded),
            name,
        )

    def _depth(self, domain: Domain) -> int:
        """Returns the number of expanded levels in a domain's subtree."""
        if domain.id not in self._expanded:
            return 0
        return 1 + max(map(self._depth, self._fleet.children[domain.id]), default=0)

    def _place_root(self, right: int) -> int:
        top, upstream = self._fleet.root, self._fleet.upstream()
        if not upstream:
            self._relay_x -= INDENT // 2
            return self._place(top, GAP, GAP, right)
        self._add_card(upstream, GAP + INSET, GAP, CONTROLLER)
        return self._place_children([top], GAP, GAP + CARD, CARD + 3 * GAP, right)

    def _place(self, domain: Domain, x: int, y: int, right: int) -> int:
        """Places a domain and its contents, and returns the y coordinate for the next shape."""
        is_open = domain.id in self._expanded
        box = Shape(domain.name, "open" if is_open else "folded", x, y, right - x, TITLE)
        self.shapes.append(box)
        if is_open:
            y += TITLE
            port = (x + TRUNK, y + CARD // 2)
            if controller := self._fleet.controller(domain):
                port = (self._add_card(controller, x + INSET, y, CONTROLLER).right, port[1])
            end = max(
                self._place_nodes(domain, port, y), y + (CARD if controller else CARD // 2) + GAP
            )
            children = self._fleet.children[domain.id]
            box.height = self._place_children(children, x, port[1], end, right - GAP) - box.y
        return box.y + box.height + GAP

    def _place_nodes(self, domain: Domain, port: tuple[int, int], y: int) -> int:
        for relay, groups in sorted(self._fleet.groups[domain.id].items()):
            source, bend_x = port, self._relay_x
            if relay:
                card = self._add_card(relay, self._relay_x, y, RELAY)
                self._add_control_line(port, bend_x, card)
                source, bend_x = (card.right, card.middle), self._group_x
                # A relay's own traffic leaves to the right, so start its groups on the next row.
                y += (CARD + GAP) * (relay in self._ports or not groups)
            for group in groups:
                self._add_control_line(
                    source, bend_x, self._add_card(group, self._group_x, y, GROUP)
                )
                y += CARD + GAP
        return y

    def _add_control_line(self, source: tuple[int, int], bend_x: int, card: Shape) -> None:
        """Draws the control edge to a card. Edges from one source fan out in curves, so that they do not overlap."""
        (x, y), to_y = source, card.middle
        path = f"M{x} {y}Q{(x + bend_x) // 2} {to_y} {bend_x} {to_y}H{card.x}"
        self.lines.append(EdgeLine(path, edge_health(self._fleet.uplinks.get(card.name))))

    def _place_children(
        self, domains: Sequence[Domain], x: int, top: int, y: int, right: int
    ) -> int:
        """Places child domains from `y` downwards, along a trunk line from `top`. Returns the next free y
        coordinate.
        """
        rows = [
            domain
            for domain in domains
            if domain.id in self._expanded or domain.name in self._ports
        ]
        if len(domains) - len(rows) < TILES:
            rows = list(domains)
        trunk = f"M{x + TRUNK} {top}V"
        for domain in rows:
            if domain.id in self._expanded:
                middle, left = y + TITLE + CARD // 2, x + INDENT
                end = left + (INSET if self._fleet.controller(domain) else TRUNK)
            else:
                middle, left = y + TITLE // 2, x + INDENT + INSET
                end = left
            self.lines.append(EdgeLine(f"{trunk}{middle}"))
            self._add_sync_line(domain, f"M{x + TRUNK} {middle}H{end}")
            y = self._place(domain, left, y, right)
        placed = {domain.id for domain in rows}
        tiles = [domain for domain in domains if domain.id not in placed]
        return self._place_tiles(tiles, trunk, x + INDENT, y, right) if tiles else y

    def _place_tiles(
        self, domains: Sequence[Domain], trunk: str, x: int, y: int, right: int
    ) -> int:
        has_sync = any(domain.id in self._fleet.syncs for domain in domains)
        label_length = max(13 if has_sync else 9, *(len(domain.id) for domain in domains))
        columns = max(3, int((right - x + GAP) / (label_length * CHAR_WIDTH + 4 * GAP)))
        step, stub = (right - x + GAP) // columns, 22 if has_sync else 6
        for first in range(0, len(domains), columns):
            for column, domain in enumerate(domains[first : first + columns]):
                tile = Shape(domain.name, "tile", x + column * step, y + stub, step - GAP, TILE)
                self.shapes.append(tile)
                centre = tile.x + tile.width // 2
                self._add_sync_line(domain, f"M{centre} {y}v{stub}")
            self.lines.append(EdgeLine(f"{trunk}{y}H{centre}"))
            y += stub + TILE + GAP
        return y

    def _add_sync_line(self, domain: Domain, path: str) -> None:
        sync = self._fleet.syncs.get(domain.id)
        self.lines.append(EdgeLine(path, sync.health, is_sync=True) if sync else EdgeLine(path))

    def _add_card(self, name: str, x: int, y: int, width: int) -> Shape:
        self.shapes.append(Shape(name, "card", x, y, width, CARD))
        return self.shapes[-1]

    def _route_flows(
        self, traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]], x: int
    ) -> int:
        """Routes each flow through the first free lane right of `x`, shortest first. Returns the lanes' right edge."""
        shapes = {shape.name: shape for shape in self.shapes}
        lanes: list[list[range]] = []
        used_ports = Counter[tuple[str, bool]]()

        def allocate_port(name: str, *, leads_down: bool) -> int:
            # Assign ports from the edges inwards, so that longer flows go around shorter ones.
            count = self._ports[name]
            offset = ((count - 1) / 2 - used_ports[name, leads_down]) * (TITLE - 4) / count
            used_ports[name, leads_down] += 1
            return shapes[name].middle + round(offset if leads_down else -offset)

        for key in sorted(traffic, key=lambda key: (abs(shapes[key[0]].y - shapes[key[1]].y), key)):
            start, end = shapes[key[0]], shapes[key[1]]
            from_y = allocate_port(start.name, leads_down=start.y <= end.y)
            to_y = allocate_port(end.name, leads_down=start.y > end.y)
            span = range(min(from_y, to_y) - 3, max(from_y, to_y) + 3)
            lane_x = x + LANE * (_allocate_lane(lanes, span) + 1)
            bend = 6 if from_y < to_y else -6
            path = f"M{start.right} {from_y}H{lane_x - 6}q6 0 6 {bend}V{to_y - bend}q0 {bend} -6 {bend}H{end.right}"
            health = HEALTHS[graph_pb2.EdgeHealthState.Value(aggregate_health(traffic[key]))]
            self.flows.append(TrafficFlow(*key, health, path, lane_x, (from_y + to_y) // 2))
        return x + LANE * len(lanes) + 4


def _allocate_lane(lanes: list[list[range]], span: range) -> int:
    for number, lane in enumerate(lanes):
        if all(occupied.stop <= span.start or span.stop <= occupied.start for occupied in lane):
            lane.append(span)
            return number
    lanes.append([span])
    return len(lanes) - 1
