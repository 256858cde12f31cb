"""Keeps the fragments that have arrived over a stream that broke, for the same peer's next stream."""

from __future__ import annotations

from collections import OrderedDict

from souverix.transport.flow import new_reassembler
from souverix.transport.fragments import Reassembler

#: Bytes kept for all peers together: half a chunk of a blob for each of 256 nodes. Beyond it, the oldest are dropped.
MAX_SUSPENDED_BYTES = 32 * 1024 * 1024


class SuspendedFragments:
    """The fragments of peers without a stream, by their names."""

    def __init__(self, max_frame_bytes: int) -> None:
        self._max_frame_bytes = max_frame_bytes
        self._by_peer: OrderedDict[str, tuple[Reassembler, int]] = OrderedDict()
        self._size_bytes = 0

    def suspend(self, peer: str, reassembler: Reassembler) -> None:
        """Keeps a reassembler if it holds anything."""
        if size_bytes := sum(reassembler.held.values()):
            self.resume(peer)
            self._by_peer[peer] = (reassembler, size_bytes)
            self._size_bytes += size_bytes
        while self._size_bytes > MAX_SUSPENDED_BYTES:
            self.resume(next(iter(self._by_peer)))

    def resume(self, peer: str) -> Reassembler:
        """Removes and returns the kept reassembler of a peer, or returns a new one."""
        if peer not in self._by_peer:
            return new_reassembler(self._max_frame_bytes)
        reassembler, size_bytes = self._by_peer.pop(peer)
        self._size_bytes -= size_bytes
        return reassembler
