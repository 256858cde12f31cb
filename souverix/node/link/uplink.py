"""The link of an agent or a relay to its controller: payloads keep to its limits, and it is measured.

Only what the link carries anyway is measured, so this causes no traffic.
"""

from __future__ import annotations

import os
import socket
import stat
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from souverix.node.settings import Settings
from souverix.payloads.download import download, find_delta
from souverix.payloads.files import Pieces
from souverix.payloads.limited_link import limited
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.trust.channels import ClientTls
from souverix.tunnels.attaching import Attacher, Work
from souverix.v1 import node_pb2, payload_pb2

MIN_SAMPLE_BYTES = 1024 * 1024
"""Size of a transfer from which on it tells the throughput. Shorter ones end before TCP has found its rate."""

MIN_SAMPLE_SEGMENTS = 100
"""Number of segments from which on they tell the loss, to a percent."""

TCP_INFO_BYTES = 160
"""The part of Linux's `struct tcp_info` that is read."""


class Segments(NamedTuple):
    """How many segments with data were sent over a connection, and how many of them repeated a lost one."""

    sent: int = 0
    retransmitted: int = 0


Connections = Mapping[Any, Segments]


class Loss:
    """Adds up the segments of all connections, and returns the loss whenever there are enough of them."""

    def __init__(self) -> None:
        self.percent: float | None = None
        self._previous: Connections = {}
        self._total = Segments()

    def update(self, connections: Connections) -> None:
        """Takes the present counts of the open connections."""
        for name, now in connections.items():
            before = self._previous.get(name, Segments())
            if now.sent < before.sent:
                before = Segments()  # Another connection with the same ports.
            self._total = Segments(
                self._total.sent + now.sent - before.sent,
                self._total.retransmitted + now.retransmitted - before.retransmitted,
            )
        self._previous = connections
        if self._total.sent >= MIN_SAMPLE_SEGMENTS:
            self.percent = round(100 * self._total.retransmitted / self._total.sent, 1)
            self._total = Segments()


class Uplink:
    """The link of this process to the controllers in its settings, or to `controllers`, which may change."""

    def __init__(
        self,
        settings: Settings,
        state_dir: Path,
        tls: Callable[[], ClientTls | None],
        controllers: Sequence[str] = (),
    ) -> None:
        self._controllers = controllers or settings.controllers
        self._preferred = ""
        self._tls = tls
        self._loss = Loss()
        self._kbps = 0
        #: They fetch payloads and name deltas (`Source` and `FindDelta` of `souverix.payloads.download`).
        self.fetch, self.find_delta, carry = limited(
            self._fetch, self._find_delta, settings.uplink, state_dir
        )
        self._attacher = Attacher(settings.node, tls, carry)

    async def attach(self, node: str, id: bytes, work: Work) -> None:
        """Attaches to a tunnel (`Attacher.attach`)."""
        addresses = dict.fromkeys(filter(None, (self._preferred, *self._controllers)))
        await self._attacher.attach(list(addresses), node, id, work)

    def prefer(self, address: str) -> None:
        """Fetches payloads from this address first, because the controller has answered there.

        Whoever answers at another address could otherwise send wrong bytes again and again.
        """
        self._preferred = address

    def describe(self, state: node_pb2.ActualState) -> None:
        """Adds the quality of the link to a report."""
        self._loss.update(connections_to(self._controllers))
        state.ClearField("link_quality")
        if self._loss.percent is not None:
            state.link_quality.loss_pct = self._loss.percent
        if self._kbps:
            state.link_quality.bandwidth_kbps = self._kbps

    async def _find_delta(self, digest: str, bases: Sequence[str]) -> payload_pb2.Delta | None:
        return await find_delta(self._addresses(), self._tls, digest, bases)

    def _addresses(self) -> list[str]:
        return sorted(self._controllers, key=lambda address: address != self._preferred)

    async def _fetch(self, digest: str, offset: int, limits: LinkLimits = NO_LIMITS) -> Pieces:
        """Yields a payload, and notes the throughput unless this process limits it itself."""
        begin_s, size_bytes = 0.0, 0
        pieces = download(self._addresses(), self._tls, digest, offset, limits)
        async with aclosing(pieces):
            async for piece in pieces:
                begin_s = begin_s or time.monotonic()  # The first piece has no data.
                size_bytes += len(piece.data)
                yield piece
        if size_bytes >= MIN_SAMPLE_BYTES and not limits.max_kib_per_s:
            took_s = max(time.monotonic() - begin_s, 0.001)  # A coarse clock may not have ticked.
            self._kbps = max(1, round(size_bytes * 8 / 1000 / took_s))


def connections_to(addresses: Sequence[str]) -> Connections:
    """Returns what Linux has counted for the TCP connections of this process to the ports of some addresses.

    gRPC does not tell its connections, so all open files are looked through.
    """
    ports = {int(address.rpartition(":")[2]) for address in addresses}
    found: dict[Any, Segments] = {}
    with suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            with suppress(OSError):  # It is no connection, or was closed meanwhile.
                if not stat.S_ISSOCK(os.stat(int(name)).st_mode):
                    continue  # `fromfd` would not close its copy.
                # The family only has to fit IPv4, too.
                with socket.fromfd(int(name), socket.AF_INET6, 0) as file:
                    info = file.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
                    peer = file.getpeername()
                    if peer[1] in ports and len(info) == TCP_INFO_BYTES:
                        retransmitted, sent = struct.unpack_from("=100xI52xI", info)
                        found[file.getsockname(), peer] = Segments(sent, retransmitted)
    return found
