"""Places the graph, in pixels.

Domains are boxes within boxes. In each, lines lead from left to right: controller, relays, groups. Sync runs down the
left margin and traffic down the right one, each edge in a lane of its own, so no line crosses a text. Places do not
depend on health, so nothing moves when it changes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from souverix.console.pages.graph.fleet import HEALTHS, Fleet, health_of, start_of
from souverix.formatting import joint_health
from souverix.v1 import graph_pb2
from souverix.v1.domain_pb2 import Domain

#: Heights of a domain's title, of a vertex and of a tile, and the space between two things.
TITLE, CARD, TILE, GAP = 38, 44, 52, 10

#: Widths of vertices, and the least length of a line between two.
CONTROLLER, RELAY, GROUP, LINE = 184, 124, 184, 44

#: From the left side of a domain to its controller, to the line down to its children, and to these.
INSET, TRUNK, INDENT = 26, 38, 54

#: Distance between two lanes of traffic, and the mean width of a letter.
LANE, LETTER = 22, 7.2

#: From this number on, folded domains stand side by side as tiles. About so many fit into a row.
TILES = 6

#: Levels are open at first while the picture has at most so many rows: about two screens.
MAX_ROWS = 36

#: Least width of a fleet with more domains than that, so that a screen shows most of a hundred.
WIDE = 1020


@dataclass
class Shape:
    """A vertex in its place. A domain's `form` is "open", "folded" or "tile"; that of all others is "card"."""

    name: str
    form: str
    x: int
    y: int
    width: int
    height: int

    @property
    def right(self) -> int:
        """Where it ends."""
        return self.x + self.width

    @property
    def middle(self) -> int:
        """The height at which lines arrive."""
        return self.y + (CARD if self.form == "card" else TITLE) // 2


class Line(NamedTuple):
    """An SVG path of control or sync. Without a health, it only joins other lines."""

    path: str
    health: str = ""
    is_sync: bool = False


class Flow(NamedTuple):
    """All declared edges of one type from one shape to another, and the place of their label."""

    start: str
    end: str
    type: int
    health: str
    path: str
    x: int
    y: int


def open_at_first(fleet: Fleet) -> set[str]:
    """Returns the domains that are open unless somebody folds them: as many whole levels as fit."""
    ends = {end for edge in fleet.declared for end in (start_of(edge), edge.to)}
    with_traffic = {name for end in ends for name in fleet.around(end)}
    opened, level, rows = {fleet.top.id}, [fleet.top], 0.0
    while level:
        below = [child for each in level for child in fleet.children[each.id]]
        rows += len(level) + sum(1 if each.name in with_traffic else 1 / TILES for each in below)
        rows += sum(len(groups) or 1 for each in level for groups in fleet.groups[each.id].values())
        if rows > MAX_ROWS:
            break
        opened.update(each.id for each in level)
        level = below
    return opened


class Layout:
    """The picture of a fleet in which the domains in `opened` show what they contain."""

    def __init__(self, fleet: Fleet, opened: Collection[str]) -> None:
        self._fleet, self._opened = fleet, opened
        #: Outer ones come first. A relay is also drawn in each other domain that it serves.
        self.shapes: list[Shape] = []
        self.lines: list[Line] = []
        self.flows: list[Flow] = []
        traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]] = defaultdict(list)
        for edge in fleet.declared:
            start, end = self.shown(start_of(edge)), self.shown(edge.to)
            if start != end or start == edge.to:  # Else it is within a folded domain.
                traffic[start, end, edge.type] += edge.counts
        self._ports = Counter(name for start, end, _ in traffic for name in (start, end))
        depth = self._depth(fleet.top)
        self._relay_x = GAP + depth * INDENT + INSET + CONTROLLER + LINE
        right = self._relay_x + RELAY + LINE + GROUP + depth * GAP
        if len(fleet.domains) > MAX_ROWS:
            right = max(right, WIDE)
        self._group_x = right - depth * GAP - GROUP
        y = self._place_top(right)
        for name in sorted(self._ports.keys() - {shape.name for shape in self.shapes}):
            y = self._card(name, self._group_x, y, GROUP).y + CARD + GAP
        self.width, self.height = self._route(traffic, right) + GAP, y

    def shown(self, name: str) -> str:
        """Returns the outermost folded domain around a vertex, or else the vertex."""
        domains = reversed(self._fleet.around(name)[1:])
        return next((each for each in domains if self._fleet.home(each) not in self._opened), name)

    def _depth(self, domain: Domain) -> int:
        """Returns how many levels are open."""
        if domain.id not in self._opened:
            return 0
        return 1 + max(map(self._depth, self._fleet.children[domain.id]), default=0)

    def _place_top(self, right: int) -> int:
        top, above = self._fleet.top, self._fleet.above()
        if not above:
            self._relay_x -= INDENT // 2
            return self._place(top, GAP, GAP, right)
        self._card(above, GAP + INSET, GAP, CONTROLLER)
        return self._place_below([top], GAP, GAP + CARD, CARD + 3 * GAP, right)

    def _place(self, domain: Domain, x: int, y: int, right: int) -> int:
        """Places a domain with all in it. Returns where the next one can begin."""
        is_open = domain.id in self._opened
        box = Shape(domain.name, "open" if is_open else "folded", x, y, right - x, TITLE)
        self.shapes.append(box)
        if is_open:
            y += TITLE
            port = (x + TRUNK, y + CARD // 2)
            if controller := self._fleet.controller(domain):
                port = (self._card(controller, x + INSET, y, CONTROLLER).right, port[1])
            end = max(
                self._place_nodes(domain, port, y), y + (CARD if controller else CARD // 2) + GAP
            )
            children = self._fleet.children[domain.id]
            box.height = self._place_below(children, x, port[1], end, right - GAP) - box.y
        return box.y + box.height + GAP

    def _place_nodes(self, domain: Domain, port: tuple[int, int], y: int) -> int:
        for relay, groups in sorted(self._fleet.groups[domain.id].items()):
            source, bend_x = port, self._relay_x
            if relay:
                card = self._card(relay, self._relay_x, y, RELAY)
                self._join(port, bend_x, card)
                source, bend_x = (card.right, card.middle), self._group_x
                # Its own traffic leaves to the right, where no group may be in the way.
                y += (CARD + GAP) * (relay in self._ports or not groups)
            for group in groups:
                self._join(source, bend_x, self._card(group, self._group_x, y, GROUP))
                y += CARD + GAP
        return y

    def _join(self, source: tuple[int, int], bend_x: int, card: Shape) -> None:
        """Draws the edge of control to a vertex. Each leaves in its own direction, so that no two overlap."""
        (x, y), to_y = source, card.middle
        path = f"M{x} {y}Q{(x + bend_x) // 2} {to_y} {bend_x} {to_y}H{card.x}"
        self.lines.append(Line(path, health_of(self._fleet.uplinks.get(card.name))))

    def _place_below(self, domains: Sequence[Domain], x: int, top: int, y: int, right: int) -> int:
        """Places the children of the domain at `x` from `y` on, along a line that begins at `top`."""
        rows = [each for each in domains if each.id in self._opened or each.name in self._ports]
        if len(domains) - len(rows) < TILES:
            rows = list(domains)
        trunk = f"M{x + TRUNK} {top}V"
        for domain in rows:
            if domain.id in self._opened:
                middle, left = y + TITLE + CARD // 2, x + INDENT
                end = left + (INSET if self._fleet.controller(domain) else TRUNK)
            else:
                middle, left = y + TITLE // 2, x + INDENT + INSET
                end = left
            self.lines.append(Line(f"{trunk}{middle}"))
            self._sync(domain, f"M{x + TRUNK} {middle}H{end}")
            y = self._place(domain, left, y, right)
        placed = {each.id for each in rows}
        tiles = [each for each in domains if each.id not in placed]
        return self._place_tiles(tiles, trunk, x + INDENT, y, right) if tiles else y

    def _place_tiles(
        self, domains: Sequence[Domain], trunk: str, x: int, y: int, right: int
    ) -> int:
        has_sync = any(each.id in self._fleet.syncs for each in domains)
        letters = max(13 if has_sync else 9, *(len(each.id) for each in domains))
        columns = max(3, int((right - x + GAP) / (letters * LETTER + 4 * GAP)))
        step, stub = (right - x + GAP) // columns, 22 if has_sync else 6
        for first in range(0, len(domains), columns):
            for column, domain in enumerate(domains[first : first + columns]):
                tile = Shape(domain.name, "tile", x + column * step, y + stub, step - GAP, TILE)
                self.shapes.append(tile)
                centre = tile.x + tile.width // 2
                self._sync(domain, f"M{centre} {y}v{stub}")
            self.lines.append(Line(f"{trunk}{y}H{centre}"))
            y += stub + TILE + GAP
        return y

    def _sync(self, domain: Domain, path: str) -> None:
        sync = self._fleet.syncs.get(domain.id)
        self.lines.append(Line(path, sync.health, is_sync=True) if sync else Line(path))

    def _card(self, name: str, x: int, y: int, width: int) -> Shape:
        self.shapes.append(Shape(name, "card", x, y, width, CARD))
        return self.shapes[-1]

    def _route(self, traffic: dict[tuple[str, str, int], list[graph_pb2.EdgeCount]], x: int) -> int:
        """Gives each flow the first lane right of `x` that is free, short ones first. Returns where the lanes end."""
        shapes = {shape.name: shape for shape in self.shapes}
        lanes: list[list[range]] = []
        taken = Counter[tuple[str, bool]]()

        def port(name: str, *, leads_down: bool) -> int:
            # From the sides to the middle, so that longer flows go around shorter ones.
            count = self._ports[name]
            offset = ((count - 1) / 2 - taken[name, leads_down]) * (TITLE - 4) / count
            taken[name, leads_down] += 1
            return shapes[name].middle + round(offset if leads_down else -offset)

        for key in sorted(traffic, key=lambda key: (abs(shapes[key[0]].y - shapes[key[1]].y), key)):
            start, end = shapes[key[0]], shapes[key[1]]
            from_y = port(start.name, leads_down=start.y <= end.y)
            to_y = port(end.name, leads_down=start.y > end.y)
            span = range(min(from_y, to_y) - 3, max(from_y, to_y) + 3)
            lane_x = x + LANE * (_take_lane(lanes, span) + 1)
            bend = 6 if from_y < to_y else -6
            path = f"M{start.right} {from_y}H{lane_x - 6}q6 0 6 {bend}V{to_y - bend}q0 {bend} -6 {bend}H{end.right}"
            health = HEALTHS[graph_pb2.EdgeHealthState.Value(joint_health(traffic[key]))]
            self.flows.append(Flow(*key, health, path, lane_x, (from_y + to_y) // 2))
        return x + LANE * len(lanes) + 4


def _take_lane(lanes: list[list[range]], span: range) -> int:
    for number, lane in enumerate(lanes):
        if all(each.stop <= span.start or span.stop <= each.start for each in lane):
            lane.append(span)
            return number
    lanes.append([span])
    return len(lanes) - 1
