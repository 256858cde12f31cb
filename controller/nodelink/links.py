"""The table of links: which nodes are connected, and when each was last heard. Heartbeats write nothing else."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice

from controller.fleet.connectivity.timing import Timing
from controller.nodelink.link import Link
from souverix.agent.v1 import nodelink_pb2
from souverix.v1.replica_pb2 import ReplicaAddresses

#: An agent is told a new interval when its own differs by more than this factor. So a zone whose size changes a little
#: sends nothing.
RETIME_FACTOR = 1.2

#: Pauses between two sweeps after which this process counts as having stood still.
STALL_SWEEPS = 3


class Links:
    """The links of one replica, at most one for each node. `timing` is that of the present number of nodes."""

    def __init__(self, max_links: int, timing: Timing) -> None:
        self._links: dict[str, Link] = {}
        self.max_links = max_links
        self.timing = timing
        #: Where the replicas are reached, for the welcome. None: not known yet.
        self.advertised: ReplicaAddresses | None = None
        self._swept_s: float | None = None

    def __iter__(self) -> Iterator[Link]:
        return iter(list(self._links.values()))

    def __len__(self) -> int:
        return len(self._links)

    @property
    def is_full(self) -> bool:
        """Returns whether the table has no room for another link."""
        return len(self._links) >= self.max_links

    def get(self, node: str) -> Link | None:
        """Returns the link of a node, or None."""
        return self._links.get(node)

    def is_alive(self, link: Link, now_s: float) -> bool:
        """Returns whether the link is open and the agent was heard recently."""
        return link.is_open and (
            now_s - link.heard_s <= link.allowed_silence_s or now_s <= link.excused_until_s
        )

    def add(self, link: Link) -> None:
        """Adds a link. The node must not have one."""
        self._links[link.node] = link

    def remove(self, link: Link) -> bool:
        """Removes a link. Returns False if it was removed before."""
        if self._links.get(link.node) is not link:
            return False
        del self._links[link.node]
        return True

    def sweep(self, now_s: float) -> None:
        """Ends the links that were silent for too long. A delay of this process itself does not count as silence."""
        stall_s = STALL_SWEEPS * self.timing.min_interval_s
        if self._swept_s is not None and now_s - self._swept_s > stall_s:
            for link in self._links.values():
                link.heard_s += now_s - self._swept_s
        self._swept_s = now_s
        for link in self:
            if not self.is_alive(link, now_s):
                link.end(
                    nodelink_pb2.LINK_END_UNSPECIFIED,
                    "heartbeats_missed",
                    "no heartbeat came in time",
                    f"nothing heard for {now_s - link.heard_s:.1f} s, limit {link.allowed_silence_s:.3g} s",
                )

    def expect(self, nodes: int) -> None:
        """Sets the timing for this number of nodes, or for as many as may be linked."""
        self.timing = replace(self.timing, nodes=min(nodes, self.max_links))

    def retime(self, now_s: float) -> None:
        """Tells some of the agents whose interval is out of date the present one. Call it once for each sweep.

        Each answers at once. So no more are told than may send a heartbeat until the next sweep.
        """
        timing = self.timing
        low_s, high_s = timing.interval_s / RETIME_FACTOR, timing.interval_s * RETIME_FACTOR
        if timing.interval_s == timing.min_interval_s:
            high_s = timing.interval_s
        outdated = (link for link in self if not low_s <= link.interval_s <= high_s)
        for link in islice(
            outdated, math.ceil(timing.max_heartbeats_per_s * timing.min_interval_s)
        ):
            link.retime(timing, now_s)

    def advertise(self, addresses: ReplicaAddresses) -> None:
        """Tells the agents, now and when they connect, where the replicas are reached."""
        self.advertised = addresses
        for link in self:
            if link.supports_replicas:
                link.send(nodelink_pb2.ConnectResponse(replicas=addresses))

    def end_all(
        self,
        reason: nodelink_pb2.LinkEnd,
        why: str,
        message: str,
        concerned: Callable[[Link], bool] = lambda link: True,
    ) -> None:
        """Ends links for a reason on the controller's side, which is no change of the nodes' connectivity."""
        for link in self:
            if concerned(link):
                link.end(reason, why, message, is_transition=False)
