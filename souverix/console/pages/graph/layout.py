"""Computes the layout of the fleet graph, in pixels. The algorithm is specific to Souverix.

Two invariants hold: no line crosses a label, and positions do not depend on health, so nothing moves when a link fails.

The control topology is a tree that grows from left to right: domains, their subdomains, relays and node groups. Each
subtree has a horizontal band to itself, with its root centred in the band. Many collapsed siblings are packed into a
grid of tiles, so that a hundred zones do not need a hundred rows.

Traffic flows run in vertical lanes to the right of the tree. Flows are routed shortest
first, and each uses the innermost lane that is free over its vertical span. For example, flows between rows 1-2 and
rows 3-4 share the first lane, and a flow between rows 1-4 goes around both in the second lane.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from souverix.console.pages.graph.fleet import HEALTHS, FleetGraph, edge_health, edge_source
from souverix.formatting import aggregate_health
from souverix.v1 import graph_pb2
from souverix.v1.domain_pb2 import Domain

#: The heights of a domain, a card (a relay, node group or external vertex) and a tile.
DOMAIN_HEIGHT, CARD_HEIGHT, TILE_HEIGHT = 84, 44, 52

DOMAIN_WIDTH, RELAY_WIDTH, GROUP_WIDTH = 172, 124, 144

#: The gap between siblings, and the horizontal distance between a parent and its children.
GAP, LINK_LENGTH = 10, 48

#: The space above and below a domain, which is reserved for its captions.
CAPTION_HEIGHT = 10

#: The length of the link above each tile, and the resulting height of a row of tiles.
TILE_LINK_LENGTH = 20
TILE_ROW_HEIGHT = TILE_LINK_LENGTH + TILE_HEIGHT + GAP

#: The length of the section of a shape's right edge over which its lines are spread.
PORT_SPAN = 34

#: The distance between traffic lanes, and the average width of a character.
LANE, CHAR_WIDTH = 22, 7.2

#: If at least this many siblings are collapsed, they are drawn as tiles.
MIN_TILES = 7

#: The largest graph that fits a 1440 x 900 window at the smallest initial zoom level (see graph.js).
SCREEN_WIDTH, SCREEN_HEIGHT = 1160, 880

#: The maximum height of the default view, if showing more domains requires scrolling.
MAX_DEFAULT_HEIGHT = 3 * SCREEN_HEIGHT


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
        return self.y + self.height // 2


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


@dataclass
class _Subtree:
    """A shape and its descendants, before their y coordinates are assigned."""

    shape: Shape
    #: Whether traffic flows attach to the shape. They leave to the right, so its children must start below it.
    has_traffic: bool = False
    children: list[_Subtree] = field(default_factory=list)
    tile_rows: list[list[Shape]] = field(default_factory=list)

    @property
    def own_height(self) -> int:
        return self.shape.height + (GAP if self.shape.form == "card" else 2 * CAPTION_HEIGHT)

    @cached_property
    def children_height(self) -> int:
        return sum(child.height for child in self.children) + len(self.tile_rows) * TILE_ROW_HEIGHT

    @property
    def height(self) -> int:
        heights = (self.own_height, self.children_height)
        return sum(heights) if self.has_traffic else max(heights)


def get_default_expanded_domains(fleet: FleetGraph) -> set[str]:
    """Returns the domains to expand by default.

    Domains with subdomains are expanded level by level, up to `MAX_DEFAULT_HEIGHT`. Leaf domains are expanded only if
    the whole graph then fits on one screen.
    """
    expanded_ids, level = {fleet.root.id}, {fleet.root.id}
    while level := {
        child.id for parent in level for child in fleet.children[parent] if fleet.children[child.id]
    }:
        if GraphLayout(fleet, expanded_ids | level).height > MAX_DEFAULT_HEIGHT:
            return expanded_ids
        expanded_ids |= level
    full_layout = GraphLayout(fleet, fleet.domains)
    fits_screen = full_layout.width <= SCREEN_WIDTH and full_layout.height <= SCREEN_HEIGHT
    return set(fleet.domains) if fits_screen else expanded_ids


class GraphLayout:
    """The layout of a fleet graph in which the domains in `expanded` show their contents."""

    def __init__(self, fleet: FleetGraph, expanded: Collection[str]) -> None:
        self._fleet, self._expanded = fleet, expanded
        #: In depth-first order, which is also the tab order. A relay gets a shape in every domain that it serves.
        self.shapes: list[Shape] = []
        self.lines: list[EdgeLine] = []
        self.flows: list[TrafficFlow] = []
        traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]] = defaultdict(list)
        for edge in fleet.declared:
            start, end = self.visible_vertex(edge_source(edge)), self.visible_vertex(edge.to)
            if start != end or start == edge.to:  # Skip edges inside a collapsed domain.
                traffic[start, end, edge.type] += edge.counts
        self._ports = Counter(name for start, end, _ in traffic for name in (start, end))
        tree = self._build_root()
        self._place(tree, 0)
        y, right = tree.height, max(shape.right for shape in self.shapes)
        for name in sorted(self._ports.keys() - {shape.name for shape in self.shapes}):
            external_card = self._build_card(name, right - GROUP_WIDTH, GROUP_WIDTH)
            self._place(external_card, y)
            y += external_card.height
        self.width, self.height = self._route_flows(traffic, right) + GAP, y + GAP

    def visible_vertex(self, name: str) -> str:
        """Returns the name of the shape that represents a vertex.

        A vertex inside collapsed domains is represented by the outermost collapsed domain. A controller is represented
        by its domain, unless that domain is outside the graph.
        """
        domains = self._fleet.ancestry(name)[1:]
        for domain in reversed(domains):
            if self._fleet.domain_id(domain) not in self._expanded:
                return domain
        return domains[0] if domains and name.startswith("controllers/") else name

    def _build_root(self) -> _Subtree:
        upstream = self._fleet.upstream()
        if not upstream:
            return self._build_domain(self._fleet.root, GAP)
        tree = self._build_card(upstream, GAP, GROUP_WIDTH)
        tree.children.append(self._build_domain(self._fleet.root, tree.shape.right + LINK_LENGTH))
        return tree

    def _build_card(self, name: str, x: int, width: int) -> _Subtree:
        return _Subtree(Shape(name, "card", x, 0, width, CARD_HEIGHT), name in self._ports)

    def _build_domain(self, domain: Domain, x: int) -> _Subtree:
        form = "open" if domain.id in self._expanded else "folded"
        tree = _Subtree(
            Shape(domain.name, form, x, 0, DOMAIN_WIDTH, DOMAIN_HEIGHT), domain.name in self._ports
        )
        if form == "folded":
            return tree
        x = tree.shape.right + LINK_LENGTH
        for relay, groups in sorted(self._fleet.groups[domain.id].items()):
            parent = tree
            if relay:
                parent = self._build_card(relay, x, RELAY_WIDTH)
                tree.children.append(parent)
            group_x = parent.shape.right + LINK_LENGTH
            parent.children += [self._build_card(group, group_x, GROUP_WIDTH) for group in groups]
        subdomains = self._fleet.children[domain.id]
        tiled_domains = {
            child.id: child
            for child in subdomains
            if child.id not in self._expanded and child.name not in self._ports
        }
        if len(tiled_domains) >= MIN_TILES:
            tree.tile_rows = _build_tile_rows(tiled_domains.values(), x)
            subdomains = [child for child in subdomains if child.id not in tiled_domains]
        tree.children += [self._build_domain(child, x) for child in subdomains]
        return tree

    def _place(self, tree: _Subtree, top: int) -> None:
        """Positions a subtree in the band that starts at `top`, and adds its shapes and lines to the layout."""
        shape = tree.shape
        if tree.has_traffic:
            shape.y, y = top + (tree.own_height - shape.height) // 2, top + tree.own_height
        else:
            # In a very tall band, keep the root within the first screen.
            shape.y = top + (min(tree.height, SCREEN_HEIGHT) - shape.height) // 2
            y = top + (tree.height - tree.children_height) // 2
        self.shapes.append(shape)
        for index, child in enumerate(tree.children):
            self._place(child, y)
            port_offset = round(((index + 0.5) / len(tree.children) - 0.5) * PORT_SPAN)
            self._add_link(
                child.shape, _curve(shape.right, shape.middle + port_offset, child.shape.middle)
            )
            y += child.height
        for row in tree.tile_rows:
            line_y = y + GAP // 2
            for tile in row:
                tile.y = line_y + TILE_LINK_LENGTH
                self.shapes.append(tile)
                self._add_link(tile, f"M{tile.x + tile.width // 2} {line_y}V{tile.y}")
            end_x = row[-1].x + row[-1].width // 2
            self.lines.append(EdgeLine(f"{_curve(shape.right, shape.middle, line_y)}H{end_x}"))
            y += TILE_ROW_HEIGHT

    def _add_link(self, child: Shape, path: str) -> None:
        """Adds the line from a parent to `child`, with the health of the child's control edge or sync link."""
        if child.form == "card":
            self.lines.append(EdgeLine(path, edge_health(self._fleet.uplinks.get(child.name))))
        elif sync := self._fleet.syncs.get(self._fleet.domain_id(child.name)):
            self.lines.append(EdgeLine(path, sync.health, is_sync=True))
        else:
            self.lines.append(EdgeLine(path))

    def _route_flows(
        self, traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]], x: int
    ) -> int:
        """Routes each traffic flow through the first free vertical lane to the right of `x`, shortest flow first.

        Returns the x coordinate where the lanes end.
        """
        shapes = {shape.name: shape for shape in self.shapes}
        lanes: list[list[range]] = []
        used_ports = Counter[tuple[str, bool]]()

        def allocate_port(name: str, *, leads_down: bool) -> int:
            # Assign ports from the edges inwards, so that longer flows go around shorter ones.
            port_count = self._ports[name]
            offset = ((port_count - 1) / 2 - used_ports[name, leads_down]) * PORT_SPAN / port_count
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


def _build_tile_rows(domains: Collection[Domain], x: int) -> list[list[Shape]]:
    """Arranges domains in rows that start at `x` and fill the width of the screen."""
    label_width = round(max(len(domain.id) for domain in domains) * CHAR_WIDTH) + 3 * GAP
    width = min(max(label_width, RELAY_WIDTH), DOMAIN_WIDTH)
    columns = max(3, (SCREEN_WIDTH - x - GAP) // (width + GAP))
    tiles = [
        Shape(domain.name, "tile", x + index % columns * (width + GAP), 0, width, TILE_HEIGHT)
        for index, domain in enumerate(domains)
    ]
    return [tiles[start : start + columns] for start in range(0, len(tiles), columns)]


def _curve(x: int, from_y: int, to_y: int) -> str:
    """Returns the SVG path of an S-shaped link that starts at `x`. Its ends are straight, to fit arrowheads."""
    middle_x, end_x = x + LINK_LENGTH // 2, x + LINK_LENGTH
    return f"M{x} {from_y}h6C{middle_x + 6} {from_y} {middle_x - 6} {to_y} {end_x - 6} {to_y}h6"


def _allocate_lane(lanes: list[list[range]], span: range) -> int:
    """Reserves a vertical span in the first lane where it is free, adding a lane if needed. Returns the lane's
    index.
    """
    for lane_index, lane in enumerate(lanes):
        if all(
            occupied_span.stop <= span.start or span.stop <= occupied_span.start
            for occupied_span in lane
        ):
            lane.append(span)
            return lane_index
    lanes.append([span])
    return len(lanes) - 1
