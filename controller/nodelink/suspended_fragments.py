"""Retains partially received frames when a stream breaks, so that the peer can resume on its next stream."""

from collections import OrderedDict

from souverix.transport.flow import new_reassembler
from souverix.transport.fragments import Reassembler

#: Maximum total size of retained fragments: half a blob chunk for each of 256 nodes. The oldest are evicted first.
MAX_SUSPENDED_BYTES = 32 * 1024 * 1024


class SuspendedFragments:
    """The partially received frames of disconnected peers, by peer ID."""

    def __init__(self, max_frame_bytes: int) -> None:
        self._max_frame_bytes = max_frame_bytes
        self._by_peer: OrderedDict[str, tuple[Reassembler, int]] = OrderedDict()
        self._size_bytes = 0

    def suspend(self, peer: str, reassembler: Reassembler) -> None:
        """Saves a peer's reassembler if it contains any fragments."""
        if size_bytes := sum(reassembler.received_sizes.values()):
            self.resume(peer)
            self._by_peer[peer] = (reassembler, size_bytes)
            self._size_bytes += size_bytes
        while self._size_bytes > MAX_SUSPENDED_BYTES:
            self.resume(next(iter(self._by_peer)))

    def resume(self, peer: str) -> Reassembler:
        """Removes and returns the peer's saved reassembler, or creates a new one."""
        if peer not in self._by_peer:
            return new_reassembler(self._max_frame_bytes)
        reassembler, size_bytes = self._by_peer.pop(peer)
        self._size_bytes -= size_bytes
        return reassembler
