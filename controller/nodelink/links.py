"""The table of links: which nodes are connected, and when each was last heard. Heartbeats write nothing else."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from controller.nodelink.link import Link
from souverix.agent.v1 import nodelink_pb2

#: Missed heartbeats after which a link counts as dead. One is easily lost, three are not.
MISSED_HEARTBEATS = 3


class Links:
    """The links of one replica, at most one for each node."""

    def __init__(self, max_links: int, heartbeat_interval_s: float) -> None:
        self._links: dict[str, Link] = {}
        self._max_links = max_links
        self.silence_limit_s = MISSED_HEARTBEATS * heartbeat_interval_s
        self._swept_s: float | None = None

    def __iter__(self) -> Iterator[Link]:
        return iter(list(self._links.values()))

    def __len__(self) -> int:
        return len(self._links)

    @property
    def is_full(self) -> bool:
        """Returns whether the table has no room for another link."""
        return len(self._links) >= self._max_links

    def get(self, node: str) -> Link | None:
        """Returns the link of a node, or None."""
        return self._links.get(node)

    def is_alive(self, link: Link, now_s: float) -> bool:
        """Returns whether the link is open and the agent was heard recently."""
        return link.is_open and now_s - link.heard_s <= self.silence_limit_s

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
        if self._swept_s is not None and now_s - self._swept_s > self.silence_limit_s:
            for link in self._links.values():
                link.heard_s += now_s - self._swept_s
        self._swept_s = now_s
        for link in self:
            if not self.is_alive(link, now_s):
                link.end(
                    nodelink_pb2.LINK_END_UNSPECIFIED,
                    "heartbeats_missed",
                    "no heartbeat came in time",
                    f"nothing heard for {now_s - link.heard_s:.1f} s, limit {self.silence_limit_s:g} s",
                )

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
