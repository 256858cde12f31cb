"""Tests the limit on fragments retained for a peer's next stream."""

from controller.nodelink.link import MAX_FRAME_BYTES
from controller.nodelink.suspended_fragments import MAX_SUSPENDED_BYTES, SuspendedFragments
from souverix.transport.fragments import Fragment


def test_oldest_suspended_fragments_are_dropped_first() -> None:
    suspended, part = SuspendedFragments(MAX_FRAME_BYTES), bytes(MAX_FRAME_BYTES // 2)
    peers = [f"n{number}" for number in range(MAX_SUSPENDED_BYTES // len(part) + 1)]
    for peer in peers:
        reassembler = suspended.resume(peer)
        reassembler.add(Fragment(bytes(16), MAX_FRAME_BYTES, 0, part))
        suspended.suspend(peer, reassembler)
    assert [peer for peer in peers if not suspended.resume(peer).received_sizes] == ["n0"]
    assert not suspended.resume("n1").received_sizes
