"""The in-memory table of connected nodes, with idle timeouts and heartbeat timing."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice

from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink.link import Link
from souverix.agent.v1 import nodelink_pb2
from souverix.v1.replica_pb2 import ReplicaAddresses

#: An agent is only sent a new heartbeat interval if it differs from the agent's current interval by more than this
#: factor, so that small changes in the node count cause no traffic.
RETIME_FACTOR = 1.2

#: The process is considered to have stalled if this many sweep intervals pass without a sweep.
STALL_SWEEPS = 3


class Links:
    """A replica's links, at most one per node. `timing` is scaled to the current node count."""

    def __init__(self, max_links: int, timing: LinkTiming) -> None:
        self._links: dict[str, Link] = {}
        self.max_links = max_links
        self.timing = timing
        #: The replica addresses to send in the welcome frame, or None if they are not known yet.
        self.replica_addresses: ReplicaAddresses | None = None
        self._last_sweep_s: float | None = None

    def __iter__(self) -> Iterator[Link]:
        return iter(list(self._links.values()))

    def __len__(self) -> int:
        return len(self._links)

    @property
    def is_full(self) -> bool:
        """Whether the link limit has been reached."""
        return len(self._links) >= self.max_links

    def get(self, node: str) -> Link | None:
        """Returns the link of a node, or None."""
        return self._links.get(node)

    def is_alive(self, link: Link, now_s: float) -> bool:
        """Returns whether the link is open and has not exceeded its idle timeout."""
        return link.is_open and (
            now_s - link.heard_s <= link.allowed_silence_s or now_s <= link.grace_until_s
        )

    def add(self, link: Link) -> None:
        """Adds a link for a node that does not already have one."""
        self._links[link.node] = link

    def remove(self, link: Link) -> bool:
        """Removes a link. Returns False if it was already removed."""
        if self._links.get(link.node) is not link:
            return False
        del self._links[link.node]
        return True

    def sweep(self, now_s: float) -> None:
        """Closes links that have exceeded their idle timeout. Time during which this process was stalled is
        excluded.
        """
        stall_s = STALL_SWEEPS * self.timing.min_interval_s
        if self._last_sweep_s is not None and now_s - self._last_sweep_s > stall_s:
            for link in self._links.values():
                link.heard_s += now_s - self._last_sweep_s
        self._last_sweep_s = now_s
        for link in self:
            if not self.is_alive(link, now_s):
                link.close(
                    nodelink_pb2.LINK_END_UNSPECIFIED,
                    "heartbeats_missed",
                    "heartbeat timed out",
                    f"no heartbeat for {now_s - link.heard_s:.1f} s, limit {link.allowed_silence_s:.3g} s",
                )

    def set_node_count(self, nodes: int) -> None:
        """Scales the heartbeat timing to a node count, capped at the link limit."""
        self.timing = replace(self.timing, nodes=min(nodes, self.max_links))

    def send_timing_updates(self, now_s: float) -> None:
        """Sends the current heartbeat timing to a batch of agents whose interval is outdated. Call once per sweep.

        Each agent responds with an immediate heartbeat, so the batch is sized to stay within the heartbeat rate limit.
        """
        timing = self.timing
        low_s, high_s = timing.interval_s / RETIME_FACTOR, timing.interval_s * RETIME_FACTOR
        if timing.interval_s == timing.min_interval_s:
            high_s = timing.interval_s
        outdated_links = (link for link in self if not low_s <= link.interval_s <= high_s)
        for link in islice(
            outdated_links, math.ceil(timing.max_heartbeats_per_s * timing.min_interval_s)
        ):
            link.send_timing(timing, now_s)

    def advertise(self, addresses: ReplicaAddresses) -> None:
        """Sends the replica addresses to all connected agents, and stores them for agents that connect later."""
        self.replica_addresses = addresses
        for link in self:
            if link.supports_replicas:
                link.send(nodelink_pb2.ConnectResponse(replicas=addresses))

    def close_all(
        self,
        reason: nodelink_pb2.LinkEnd,
        history_reason: str,
        message: str,
        predicate: Callable[[Link], bool] = lambda link: True,
    ) -> None:
        """Closes links for a controller-side reason, without changing the nodes' connectivity modes.

        Args:
            reason: The reason code sent to the agents.
            history_reason: The reason code stored with each link.
            message: The explanation sent to the agents.
            predicate: Selects the links to close.
        """
        for link in self:
            if predicate(link):
                link.close(reason, history_reason, message, is_transition=False)
