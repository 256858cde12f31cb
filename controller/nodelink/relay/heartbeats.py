"""Applies batched heartbeats from the nodes behind a relay.

Each node index in the relay stream maps to a link and a row in the connectivity table. A batch is applied as one
vectorized table update, and writes no event.
"""

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.table import MAX_BACKLOG, ConnectivityTable
from controller.nodelink.link import Link
from controller.nodelink.reports import LinkProtocolError
from souverix.agent.v1 import relay_pb2

#: Initial capacity of the per-index arrays, which double when full.
INITIAL_CAPACITY = 64

_US_PER_S = 1e6


class RelayHeartbeats:
    """The heartbeats of one relay. The arrays grow with the highest index in use."""

    def __init__(self, table: ConnectivityTable) -> None:
        self._table = table
        self._layout = table.layout_version
        self._links: list[Link | None] = []
        self._is_used = np.zeros(0, np.bool_)
        self._is_linked = np.zeros(0, np.bool_)
        self._rows = np.zeros(0, np.int64)

    def reserve_index(self, index: int) -> None:
        """Marks a node index as in use, growing the arrays if necessary."""
        if index >= len(self._links):
            extra_capacity = max(INITIAL_CAPACITY, index + 1, 2 * len(self._links)) - len(self._links)
            self._links += [None] * extra_capacity
            self._is_used = np.concatenate([self._is_used, np.zeros(extra_capacity, np.bool_)])
            self._is_linked = np.concatenate([self._is_linked, np.zeros(extra_capacity, np.bool_)])
            self._rows = np.concatenate([self._rows, np.full(extra_capacity, -1, np.int64)])
        self._is_used[index] = True

    def attach_link(self, index: int, link: Link) -> None:
        """Associates an open link with its node index."""
        self._links[index] = link
        self._is_linked[index] = True
        self._rows[index] = self._table.find_rows([link.node])[0]

    def has_link(self, index: int) -> bool:
        """Returns whether the node at this index has completed its handshake and has an open link."""
        return self._links[index] is not None

    def detach_link(self, index: int) -> None:
        """Detaches the closed link from a node index. Later heartbeats for the index are ignored."""
        self._links[index] = None
        self._is_linked[index] = False
        self._rows[index] = -1

    def extend_timeouts(self, now_s: float) -> None:
        """Extends the idle timeout of all links, because heartbeats are delayed on the relay stream."""
        for link in filter(None, self._links):
            link.grace_until_s = max(link.grace_until_s, now_s + link.allowed_silence_s)

    def release_index(self, index: int) -> None:
        """Marks an index as free."""
        self._is_used[index] = False

    def apply_batch(self, batch: relay_pb2.HeartbeatBatch, now_s: float) -> None:
        """Applies a heartbeat batch. If a node appears twice, the last entry wins.

        Raises:
            LinkProtocolError: If the array lengths differ or a node index is unknown.
        """
        node_count = len(batch.nodes)
        for name, length in (("rtts_us", len(batch.rtts_us)), ("backlogs", len(batch.backlogs))):
            if length not in (0, node_count):
                raise LinkProtocolError(f"invalid heartbeat batch: {name} has {length} entries for {node_count} nodes")
        if not node_count:
            return
        nodes = np.fromiter(batch.nodes, np.int64, node_count)
        self._check_indices(nodes)
        rtts_s = np.full(node_count, np.nan)
        if batch.rtts_us:
            measured_us = np.fromiter(batch.rtts_us, np.float64, node_count)
            rtts_s = np.where(measured_us > 0, measured_us / _US_PER_S, np.nan)
        backlogs = np.zeros(node_count, np.int64)
        if batch.backlogs:
            reported_backlogs = np.fromiter(batch.backlogs, np.uint64, node_count)
            backlogs = np.minimum(reported_backlogs, MAX_BACKLOG).astype(np.int64)
        links = self._links
        for index in batch.nodes:
            link = links[index]
            if link is not None:
                link.record_activity(now_s)
        for index in nodes[self._is_linked[nodes] & (self._rows[nodes] < 0)].tolist():
            # A new node is only assigned a table row when its first frame after the welcome arrives.
            if (link := links[index]) is not None:
                self.attach_link(index, link)
        if self._layout != self._table.layout_version:
            self._refresh_rows()
        rows = self._rows[nodes]
        has_row = rows >= 0
        if not has_row.all():
            rows, rtts_s, backlogs = rows[has_row], rtts_s[has_row], backlogs[has_row]
        self._table.record_heartbeats(rows, rtts_s, backlogs, now_s)

    def _check_indices(self, nodes: npt.NDArray[np.int64]) -> None:
        in_range = nodes < len(self._links)
        is_invalid = ~in_range
        is_invalid[in_range] = ~self._is_used[nodes[in_range]]
        if is_invalid.any():
            index = int(nodes[np.argmax(is_invalid)])
            raise LinkProtocolError(f"received a heartbeat for unknown node index {index}")

    def _refresh_rows(self) -> None:
        """Looks up all rows again. The table may have reused rows after nodes were removed from it."""
        self._layout = self._table.layout_version
        linked_indices = np.flatnonzero(self._is_linked)
        names = [link.node for link in self._links if link is not None]
        self._rows[linked_indices] = self._table.find_rows(names)
