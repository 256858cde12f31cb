"""Applies heartbeats of the nodes behind one relay in batches.

Maps each index of the relay's stream to a link and to a row of the connectivity table. A batch is one update of this
table and writes no event.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.table import MAX_BACKLOG, ConnectivityTable
from controller.nodelink.link import Link
from controller.nodelink.reports import ProtocolBroken
from souverix.agent.v1 import relay_pb2

#: Initial room for indices. It doubles when it is full.
FIRST_INDICES = 64

_US_PER_S = 1e6


class RelayHeartbeats:
    """The heartbeats of one relay. The arrays grow with the highest index in use."""

    def __init__(self, table: ConnectivityTable) -> None:
        self._table = table
        self._layout = table.layout
        self._links: list[Link | None] = []
        self._used = np.zeros(0, np.bool_)
        self._linked = np.zeros(0, np.bool_)
        self._rows = np.zeros(0, np.int64)

    def greeted(self, index: int) -> None:
        """Marks an index as used."""
        if index >= len(self._links):
            more = max(FIRST_INDICES, index + 1, 2 * len(self._links)) - len(self._links)
            self._links += [None] * more
            self._used = np.concatenate([self._used, np.zeros(more, np.bool_)])
            self._linked = np.concatenate([self._linked, np.zeros(more, np.bool_)])
            self._rows = np.concatenate([self._rows, np.full(more, -1, np.int64)])
        self._used[index] = True

    def opened(self, index: int, link: Link) -> None:
        """Notes the open link of an index."""
        self._links[index] = link
        self._linked[index] = True
        self._rows[index] = self._table.rows_of([link.node])[0]

    def has_link(self, index: int) -> bool:
        """Returns whether the handshake under an index is over, and its link is open."""
        return self._links[index] is not None

    def ended(self, index: int) -> None:
        """Notes that the link of an index has ended. Later heartbeats for it are ignored."""
        self._links[index] = None
        self._linked[index] = False
        self._rows[index] = -1

    def excuse(self, now_s: float) -> None:
        """Notes that heartbeats are held up on the relay's stream, so that its nodes cannot be heard."""
        for link in filter(None, self._links):
            link.excused_until_s = max(link.excused_until_s, now_s + link.allowed_silence_s)

    def freed(self, index: int) -> None:
        """Marks an index as free."""
        self._used[index] = False

    def take(self, batch: relay_pb2.HeartbeatBatch, now_s: float) -> None:
        """Applies a batch. If a node is named twice, the last entry counts. Raises `ProtocolBroken`."""
        count = len(batch.nodes)
        for name, length in (("rtts_us", len(batch.rtts_us)), ("backlogs", len(batch.backlogs))):
            if length not in (0, count):
                raise ProtocolBroken(f"{length} {name} came with {count} nodes")
        if not count:
            return
        nodes = np.fromiter(batch.nodes, np.int64, count)
        self._check(nodes)
        rtts_s = np.full(count, np.nan)
        if batch.rtts_us:
            measured_us = np.fromiter(batch.rtts_us, np.float64, count)
            rtts_s = np.where(measured_us > 0, measured_us / _US_PER_S, np.nan)
        waiting = np.zeros(count, np.int64)
        if batch.backlogs:
            reported = np.fromiter(batch.backlogs, np.uint64, count)
            waiting = np.minimum(reported, MAX_BACKLOG).astype(np.int64)
        links = self._links
        for index in batch.nodes:
            link = links[index]
            if link is not None:
                link.heard(now_s)
        for index in nodes[self._linked[nodes] & (self._rows[nodes] < 0)].tolist():
            # A new node gets its row with its first answer.
            if (link := links[index]) is not None:
                self.opened(index, link)
        if self._layout != self._table.layout:
            self._look_up()
        rows = self._rows[nodes]
        known = rows >= 0
        if not known.all():
            rows, rtts_s, waiting = rows[known], rtts_s[known], waiting[known]
        self._table.heard_all(rows, rtts_s, waiting, now_s)

    def _check(self, nodes: npt.NDArray[np.int64]) -> None:
        inside = nodes < len(self._links)
        wrong = ~inside
        wrong[inside] = ~self._used[nodes[inside]]
        if wrong.any():
            index = int(nodes[np.argmax(wrong)])
            raise ProtocolBroken(f"a heartbeat came under index {index}, which no node has")

    def _look_up(self) -> None:
        """Looks up all rows again. The table may have reused rows after nodes were removed from it."""
        self._layout = self._table.layout
        linked = np.flatnonzero(self._linked)
        names = [link.node for link in self._links if link is not None]
        self._rows[linked] = self._table.rows_of(names)
