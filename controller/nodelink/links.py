"""The in-memory table of connected nodes, with idle timeouts and heartbeat timing."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from itertools import islice

from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink.link import Link
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.sliced_scan import SlicedScan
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
        #: The earliest time at which each link can time out. Heartbeats do not update it; `sweep` does.
        self._idle_deadlines: DeadlineQueue[str] = DeadlineQueue()
        #: The Unix time at which the node certificate of each relayed link expires.
        self._certificate_deadlines: DeadlineQueue[str] = DeadlineQueue()
        #: The heartbeat interval for which no link needs a timing update, if any.
        self._settled_interval_s: float | None = None
        # Waking the senders of all links in one iteration would block the event loop for seconds.
        self._closing = SlicedScan(Link.finish)
        self._advertising = SlicedScan(self._send_addresses)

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
        return link.is_open and (now_s - link.heard_s <= link.allowed_silence_s or now_s <= link.grace_until_s)

    def add(self, link: Link) -> None:
        """Adds a link for a node that does not already have one."""
        self._links[link.node] = link
        link.on_close = self._closing.defer
        self._schedule_idle_check(link)
        if link.relayed_certificate is not None:
            self._certificate_deadlines.put(link.node, link.relayed_certificate.not_after.timestamp())
        if link.interval_s != self._settled_interval_s:
            self._settled_interval_s = None

    def remove(self, link: Link) -> bool:
        """Removes a link. Returns False if it was already removed."""
        if self._links.get(link.node) is not link:
            return False
        del self._links[link.node]
        self._idle_deadlines.drop(link.node)
        self._certificate_deadlines.drop(link.node)
        return True

    def sweep(self, now_s: float) -> None:
        """Closes links that have exceeded their idle timeout. Time during which this process was stalled is
        excluded.
        """
        stall_s = STALL_SWEEPS * self.timing.min_interval_s
        if self._last_sweep_s is not None and now_s - self._last_sweep_s > stall_s:
            for link in self._links.values():
                link.heard_s = min(now_s, link.heard_s + now_s - self._last_sweep_s)
        self._last_sweep_s = now_s
        for link in self._pop_due_links(self._idle_deadlines, now_s):
            if self.is_alive(link, now_s):
                self._schedule_idle_check(link)
            else:
                link.close(
                    nodelink_pb2.LINK_END_UNSPECIFIED,
                    "heartbeats_missed",
                    "heartbeat timed out",
                    f"no heartbeat for {now_s - link.heard_s:.1f} s, limit {link.allowed_silence_s:.3g} s",
                )

    def _schedule_idle_check(self, link: Link) -> None:
        # Leave out the allowance for latency, which can shrink at any time.
        self._idle_deadlines.put(link.node, max(link.heard_s + link.silence_limit_s, link.grace_until_s))

    def _pop_due_links(self, deadlines: DeadlineQueue[str], now_s: float) -> list[Link]:
        return [self._links[node] for node in deadlines.pop_all_due(now_s)]

    def take_expired(self, now: datetime) -> list[Link]:
        """Returns the relayed links whose node certificate has expired since the previous call."""
        return self._pop_due_links(self._certificate_deadlines, now.timestamp())

    def set_node_count(self, nodes: int) -> None:
        """Scales the heartbeat timing to a node count, capped at the link limit."""
        self.timing = replace(self.timing, nodes=min(nodes, self.max_links))
        if self.timing.interval_s != self._settled_interval_s:
            self._settled_interval_s = None

    def send_timing_updates(self, now_s: float) -> None:
        """Sends the current heartbeat timing to a batch of agents whose interval is outdated. Call once per sweep.

        Each agent responds with an immediate heartbeat, so the batch is sized to stay within the heartbeat rate limit.
        """
        timing = self.timing
        if timing.interval_s == self._settled_interval_s:
            return
        low_s, high_s = timing.interval_s / RETIME_FACTOR, timing.interval_s * RETIME_FACTOR
        if timing.interval_s == timing.min_interval_s:
            high_s = timing.interval_s
        outdated_links = (link for link in self if not low_s <= link.interval_s <= high_s)
        batch_size = math.ceil(timing.max_heartbeats_per_s * timing.min_interval_s)
        batch = list(islice(outdated_links, batch_size))
        for link in batch:
            link.send_timing(timing, now_s)
        self._settled_interval_s = None if batch else timing.interval_s

    def advertise(self, addresses: ReplicaAddresses) -> None:
        """Sends the replica addresses to all connected agents, and stores them for agents that connect later."""
        self.replica_addresses = addresses
        self._advertising.add(link for link in self if link.supports_replicas)

    def _send_addresses(self, link: Link) -> None:
        link.send(nodelink_pb2.ConnectResponse(replicas=self.replica_addresses))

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
