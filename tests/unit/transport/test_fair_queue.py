"""Round-robin scheduling of streams."""

from hypothesis import given
from hypothesis import strategies as st

from souverix.agent.v1.relay_pb2 import RelayedRequest
from souverix.transport.fair_queue import FairQueue


def frame(node: int, size_bytes: int) -> RelayedRequest:
    return RelayedRequest(node=node, request={"chunk": {"data": bytes(size_bytes)}})


def test_busy_stream_does_not_starve_others() -> None:
    queue: FairQueue[RelayedRequest] = FairQueue()
    for node in (1, 1, 1, 2, 3):
        queue.put(frame(node, 10))
    queue.drop(3)
    assert [entry.node for entry in queue.take(10, 1_000)] == [1, 2, 1, 1]


@given(st.lists(st.builds(frame, st.integers(0, 3), st.integers(0, 300))))
def test_batches_are_bounded_and_keep_the_order_of_each_stream(frames: list[RelayedRequest]) -> None:
    queue: FairQueue[RelayedRequest] = FairQueue()
    for frame in frames:
        queue.put(frame)
    taken = []
    while queue:
        batch = list(queue.take(5, 200))
        assert len(batch) == 1 or (len(batch) <= 5 and sum(f.ByteSize() for f in batch) <= 200)
        taken += batch
    assert sorted(taken, key=lambda f: f.node) == sorted(frames, key=lambda f: f.node)
