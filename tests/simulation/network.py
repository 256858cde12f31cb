"""Links between children and parents: delays, ordering, and one-way or two-way partitions.

A connection preserves frame order, as HTTP/2 does. When it is dropped, some in-flight frames are lost in each
direction. Each end detects the loss at a different time, and keeps sending until then. Frames from the old connection
can therefore interleave with those from the new one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from federation.sync.link.transport import PeerPath
from tests.simulation.world import World

#: Delays of slow links. Their frames arrive after frames that took several other links.
SLOW_MS = (100, 250)

#: Directions of frames.
UP, DOWN = 0, 1

#: How long in-flight frames can still arrive after a connection drops.
LATE_MS = 150

#: The maximum time until an end detects a dropped connection, if it ever does.
NOTICE_MS = 400


class End(Protocol):
    """The receiver at one end of a connection."""

    def arrive(self, frames: Sequence[bytes]) -> None:
        """Handles incoming frames, in order."""

    def lost(self) -> None:
        """Handles the loss of the connection."""


@dataclass(slots=True)
class Link:
    """The link between a child and its parent. Each direction can be blocked separately."""

    child: int
    delay_ms: int
    jitter_ms: int
    blocked: list[bool] = field(default_factory=lambda: [False, False])
    connections: list[Connection] = field(default_factory=list)
    #: The path state that each replica keeps between sessions.
    paths: dict[str, PeerPath] = field(default_factory=dict)

    @property
    def is_slow(self) -> bool:
        """Returns whether the link has high latency and low bandwidth."""
        return self.delay_ms >= SLOW_MS[0]

    @property
    def is_clear(self) -> bool:
        """Returns whether frames pass in both directions."""
        return not (self.blocked[UP] or self.blocked[DOWN])


class Connection:
    """One connection over a link."""

    def __init__(self, world: World, link: Link) -> None:
        self.world = world
        self.link = link
        self.ends: list[End] = []
        self.is_cut = False
        self._last_ms = [0, 0]
        self._dead_after_ms: list[float] = [float("inf"), float("inf")]
        self._stuck: tuple[list[Sequence[bytes]], list[Sequence[bytes]]] = ([], [])
        link.connections.append(self)

    def send(self, direction: int, frames: Sequence[bytes]) -> None:
        """Sends frames. They arrive later and in order, or never."""
        if self.is_cut:
            return
        if self.link.blocked[direction] or self._stuck[direction]:
            self._stuck[direction].append(frames)
            return
        self._schedule(direction, frames)

    def unblock(self, direction: int) -> None:
        """Delivers the frames that a partition has delayed."""
        waiting = self._stuck[direction]
        if not self.is_cut:
            for frames in waiting:
                self._schedule(direction, frames)
        waiting.clear()

    def cut(self, *, silently: bool = False) -> None:
        """Drops the connection. With `silently`, neither end is notified."""
        if self.is_cut:
            return
        self.is_cut = True
        self.link.connections.remove(self)
        world = self.world
        for direction in (UP, DOWN):
            self._dead_after_ms[direction] = world.now_ms + world.between(0, LATE_MS)
        if not silently:
            for end in self.ends:
                world.after(world.between(0, NOTICE_MS), end.lost)

    def _schedule(self, direction: int, frames: Sequence[bytes]) -> None:
        world = self.world
        link = self.link
        arrival = world.now_ms + link.delay_ms + world.between(0, link.jitter_ms)
        arrival = self._last_ms[direction] = max(arrival, self._last_ms[direction])
        world.after(arrival - world.now_ms, self._deliver, direction, frames)

    def _deliver(self, direction: int, frames: Sequence[bytes]) -> None:
        if self.world.now_ms <= self._dead_after_ms[direction]:
            self.ends[1 - direction].arrive(frames)


class Network:
    """All links, keyed by the child's index."""

    def __init__(self, world: World, links: dict[int, Link], parents: Sequence[int]) -> None:
        self.links = links
        self._world = world
        self._parents = parents

    def block(self, child: int, directions: Sequence[int]) -> None:
        """Starts a partition of a link."""
        for direction in directions:
            self.links[child].blocked[direction] = True

    def clear(self, child: int) -> None:
        """Ends a partition."""
        link = self.links[child]
        for direction in (UP, DOWN):
            if link.blocked[direction]:
                link.blocked[direction] = False
                for connection in list(link.connections):
                    connection.unblock(direction)

    def cut(self, child: int, *, silently: bool) -> int:
        """Drops a link's connections, and returns their count."""
        connections = list(self.links[child].connections)
        for connection in connections:
            connection.cut(silently=silently)
        return len(connections)

    def path(self, source: int, target: int) -> list[int]:
        """Returns the links between two controllers, each identified by its child's index."""
        above_source, above_target = self._links_to_root(source), self._links_to_root(target)
        common = set(above_source) & set(above_target)
        return [c for c in above_source if c not in common] + [c for c in reversed(above_target) if c not in common]

    def call(self, source: int, target: int, is_live: Callable[[int], bool], arrive: Callable[[], None]) -> None:
        """Sends a forwarded call or reply along the tree. It is lost if a link is down on departure or arrival."""
        path = self.path(source, target)

        def land() -> None:
            if all(is_live(child) for child in path):
                arrive()

        if all(is_live(child) for child in path):
            delay = sum(self.links[child].delay_ms for child in path)
            self._world.after(delay + self._world.between(0, 10), land)

    def _links_to_root(self, controller: int) -> list[int]:
        links = []
        while controller > 0:
            links.append(controller)
            controller = self._parents[controller]
        return links
