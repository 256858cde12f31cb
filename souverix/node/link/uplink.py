"""An agent's or relay's uplink: applies bandwidth limits to payload downloads and measures link quality.

Measurements are passive and generate no extra traffic.
"""

import os
import socket
import stat
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from souverix.agent.v1 import delta_pb2
from souverix.node.settings import Settings
from souverix.payloads.download import download, find_delta
from souverix.payloads.files import PayloadChunks
from souverix.payloads.limited_link import apply_link_limits
from souverix.payloads.link_limits import NO_LIMITS, LinkLimits
from souverix.trust.channels import ClientTls
from souverix.tunnels.attaching import Attacher, TunnelHandler
from souverix.v1 import node_pb2

MIN_SAMPLE_BYTES = 1024 * 1024
"""Minimum transfer size for a throughput sample. Smaller transfers finish during TCP slow start."""

MIN_SAMPLE_SEGMENTS = 100
"""Minimum number of segments for a packet loss sample with 1% resolution."""

TCP_INFO_BYTES = 160
"""Number of bytes to read from Linux's `struct tcp_info`."""


class SegmentCounts(NamedTuple):
    """A connection's counts of sent and retransmitted TCP data segments."""

    sent: int = 0
    retransmitted: int = 0


CountsByConnection = Mapping[Any, SegmentCounts]


class LossEstimator:
    """Estimates packet loss from the retransmissions on all connections, once enough segments have been sent."""

    def __init__(self) -> None:
        self.percent: float | None = None
        self._previous_counts: CountsByConnection = {}
        self._total_counts = SegmentCounts()

    def update(self, connections: CountsByConnection) -> None:
        """Updates the estimate from the open connections' current counters."""
        for name, current_counts in connections.items():
            previous_counts = self._previous_counts.get(name, SegmentCounts())
            if current_counts.sent < previous_counts.sent:
                previous_counts = SegmentCounts()  # A new connection has reused the same ports.
            self._total_counts = SegmentCounts(
                self._total_counts.sent + current_counts.sent - previous_counts.sent,
                self._total_counts.retransmitted + current_counts.retransmitted - previous_counts.retransmitted,
            )
        self._previous_counts = connections
        if self._total_counts.sent >= MIN_SAMPLE_SEGMENTS:
            self.percent = round(100 * self._total_counts.retransmitted / self._total_counts.sent, 1)
            self._total_counts = SegmentCounts()


class Uplink:
    """The uplink to the configured controllers, or to `controllers`, a list that the caller may update in place."""

    def __init__(
        self, settings: Settings, state_dir: Path, tls: Callable[[], ClientTls | None], controllers: Sequence[str] = ()
    ) -> None:
        self._controllers = controllers or settings.controllers
        self._preferred_address = ""
        self._tls = tls
        self._loss = LossEstimator()
        self._kbps = 0
        #: Payload download and delta lookup within the uplink limits (`Source` and `FindDelta` in
        #: `souverix.payloads.download`).
        self.fetch, self.find_delta, limit_traffic = apply_link_limits(
            self._fetch, self._find_delta, settings.uplink, state_dir
        )
        self._attacher = Attacher(settings.node, tls, limit_traffic)

    async def attach(self, node: str, id: bytes, handler: TunnelHandler) -> None:
        """Attaches to a node's tunnel at the controller, trying the preferred address first. See `Attacher.attach`."""
        addresses = dict.fromkeys(filter(None, (self._preferred_address, *self._controllers)))
        await self._attacher.attach(list(addresses), node, id, handler)

    def prefer(self, address: str) -> None:
        """Prefers `address` for payload downloads, because the controller has authenticated there.

        Otherwise a malicious server at another address could block downloads by repeatedly sending corrupt data.
        """
        self._preferred_address = address

    def describe(self, state: node_pb2.ActualState) -> None:
        """Adds the link quality measurements to a report."""
        self._loss.update(read_tcp_counters(self._controllers))
        state.ClearField("link_quality")
        if self._loss.percent is not None:
            state.link_quality.loss_pct = self._loss.percent
        if self._kbps:
            state.link_quality.bandwidth_kbps = self._kbps

    async def _find_delta(self, digest: str, base_digests: Sequence[str]) -> delta_pb2.Delta | None:
        return await find_delta(self._addresses(), self._tls, digest, base_digests)

    def _addresses(self) -> list[str]:
        return sorted(self._controllers, key=lambda address: address != self._preferred_address)

    async def _fetch(self, digest: str, offset: int, limits: LinkLimits = NO_LIMITS) -> PayloadChunks:
        """Yields a payload's chunks, and measures the throughput unless the download is rate-limited."""
        start_s, size_bytes = 0.0, 0
        chunks = download(self._addresses(), self._tls, digest, offset, limits)
        async with aclosing(chunks):
            async for chunk in chunks:
                start_s = start_s or time.monotonic()  # The first chunk has no data.
                size_bytes += len(chunk.data)
                yield chunk
        if size_bytes >= MIN_SAMPLE_BYTES and not limits.max_kib_per_s:
            elapsed_s = max(time.monotonic() - start_s, 0.001)  # A coarse clock may not have ticked.
            self._kbps = max(1, round(size_bytes * 8 / 1000 / elapsed_s))


def read_tcp_counters(addresses: Sequence[str]) -> CountsByConnection:
    """Returns the kernel's TCP counters for this process's connections to the ports in `addresses`.

    gRPC does not expose its sockets, so this scans all open file descriptors.
    """
    ports = {int(address.rpartition(":")[2]) for address in addresses}
    counters: dict[Any, SegmentCounts] = {}
    with suppress(OSError):
        for name in os.listdir("/proc/self/fd"):
            with suppress(OSError):  # Not a TCP connection, or already closed.
                if not stat.S_ISSOCK(os.stat(int(name)).st_mode):
                    continue  # `fromfd` would leak its duplicate descriptor.
                # AF_INET6 also works for IPv4 sockets, because its address buffer is large enough.
                with socket.fromfd(int(name), socket.AF_INET6, 0) as file:
                    info = file.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
                    peer = file.getpeername()
                    if peer[1] in ports and len(info) == TCP_INFO_BYTES:
                        retransmitted_segments, sent_segments = struct.unpack_from("=100xI52xI", info)
                        counters[file.getsockname(), peer] = SegmentCounts(sent_segments, retransmitted_segments)
    return counters
