"""Flow-controlled frames arrive intact across disconnects."""

import random
from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.agent.v1.nodelink_pb2 import ConnectRequest, ConnectResponse, Report, Resumption
from souverix.transport.flow import FRAGMENT_LIMIT_BYTES, SLACK_BYTES, Flow, build_resumption, new_reassembler
from souverix.transport.fragments import Fragmenter, FragmentError
from souverix.transport.path import INITIAL_WINDOW_BYTES, PathEstimate
from tests.support.builders.components import running_app

MAX_BYTES = 200_000


def noise(size_bytes: int) -> str:
    return random.Random(size_bytes).randbytes(size_bytes // 2).hex()


def command(size_bytes: int, attempt: int = 1) -> ConnectResponse:
    action = {"ping": {"payload": noise(size_bytes)}}
    return ConnectResponse(fence={"fencing_token": attempt}, command={"action": action, "attempt": attempt})


class Peers:
    """A sender and a receiver that communicate over successive streams."""

    def __init__(self, frame_type: Any = ConnectResponse) -> None:
        self.frame_type = frame_type
        self.reassembler = new_reassembler(MAX_BYTES)
        self.sent_bytes = 0
        self.connect()

    def connect(self) -> None:
        self.sender: Any = Flow(self.frame_type, PathEstimate(), new_reassembler(MAX_BYTES))
        self.receiver: Any = Flow(self.frame_type, PathEstimate(), self.reassembler)
        self.sender.start(Resumption(**build_resumption(self.reassembler)).held)

    def carry(self, frame: Any) -> Iterator[Any]:
        """Yields the receiver's result for each message."""
        message = self.sender.send(frame, 0.0)
        while message is not None:
            assert message.ByteSize() < FRAGMENT_LIMIT_BYTES + SLACK_BYTES + 100
            self.sent_bytes += message.ByteSize()
            yield self.receiver.receive(self.frame_type.FromString(message.SerializeToString()), 0.0)
            if (receipt := self.receiver.next_frame(0.0)) is not None:
                self.sender.receive(receipt, 0.0)
            message = self.sender.next_frame(0.0)


def without_transport(frame: Any) -> Any:
    frame.ClearField("position")
    frame.ClearField("last_fragment")
    return frame


@given(
    sizes=st.lists(st.sampled_from([10, 5_000, 9_000, 20_000, 21_000, 22_000, 60_000, 61_000]), max_size=12),
    cuts=st.sets(st.integers(0, 40)),
    repeats=st.booleans(),
)
def test_frames_arrive_intact_and_in_order_across_disconnects(sizes: list[int], cuts: set[int], repeats: bool) -> None:
    peers, waiting, step = Peers(), deque(sizes), 0
    while waiting:
        attempt = step
        for arrived in peers.carry(command(waiting[0], attempt)):
            step += 1
            if arrived is not None:
                assert without_transport(arrived) == command(waiting.popleft(), attempt)
            if step in cuts:
                peers.connect()
                waiting.rotate(repeats)
                break


def test_repeatedly_interrupted_frame_is_sent_once() -> None:
    peers, attempt = Peers(), 1
    while next(peers.carry(command(60_000, attempt))) is None:
        peers.connect()
        attempt += 1
    assert attempt > 10
    assert peers.sent_bytes < 61_000


def test_interrupted_report_resumes_during_replay() -> None:
    peers = Peers(ConnectRequest)
    report = Report(sequence=7, actual_state={"components": running_app(noise(60_000))})
    parts = peers.carry(ConnectRequest(report=report))
    assert [next(parts) for _ in range(3)] == [None] * 3
    peers.connect()
    chunk = ConnectRequest(replay_chunk={"number": 1, "reports": [report.SerializeToString()]})
    *_, arrived = peers.carry(chunk)
    assert without_transport(arrived) == chunk
    assert peers.sent_bytes < 61_000


def test_without_receipts_no_more_than_a_window_is_sent() -> None:
    sender = Peers().sender
    sent_bytes = sender.send(command(100_000), 0.0).ByteSize()
    while (message := sender.next_frame(0.0)) is not None:
        sent_bytes += message.ByteSize()
    assert not sender.has_capacity
    assert INITIAL_WINDOW_BYTES / 2 < sent_bytes < INITIAL_WINDOW_BYTES + sender.fragment_bytes


def test_idle_link_requests_no_receipts() -> None:
    sender = Peers().sender
    assert not any(sender.send(command(500), 5.0 * step).position for step in range(100))


def test_frames_are_not_fragmented_before_the_handshake() -> None:
    sender: Any = Flow(ConnectResponse, PathEstimate(), new_reassembler(MAX_BYTES))
    assert sender.send(command(100_000), 0.0) == command(100_000)
    assert sender.has_capacity


@pytest.mark.parametrize("change", ["data", "size", "early frame", "gap"])
def test_invalid_fragments_are_rejected(change: str) -> None:
    peers = Peers()
    messages = [peers.sender.send(command(10_000), 0.0)]
    messages += iter(lambda: peers.sender.next_frame(0.0), None)
    match change:
        case "data":
            messages[0].fragment.data = bytes(len(messages[0].fragment.data))
        case "size":
            messages[0].fragment.total_bytes = MAX_BYTES + 1
        case "early frame":
            messages[0] = ConnectResponse(command={}, last_fragment=messages[0].fragment)
        case _:
            del messages[1]
    with pytest.raises(FragmentError):
        [peers.receiver.receive(message, 0.0) for message in messages]


def test_frames_that_a_relay_can_forge_do_not_count_as_progress() -> None:
    """They have no signature, and would keep a node's replay slot for ever."""
    flow = Peers().sender
    position = flow.send(command(60_000), 0.0).position
    assert flow.next_frame(0.0) is not None
    flow.receive(ConnectRequest(receipt=position), 1.0)
    flow.receive(ConnectRequest(receipt=position), 2.0)
    assert flow.last_progress_s == 1.0
    content = ConnectRequest(heartbeat={"ping_ms": 1}).heartbeat.SerializeToString()
    whole = Fragmenter(content).next_fragment(len(content))._asdict()
    flow.receive(ConnectRequest(heartbeat={}, last_fragment=whole), 3.0)
    assert flow.last_progress_s == 1.0


def test_interrupted_boot_log_resumes_with_the_next_challenge() -> None:
    peers = Peers(ConnectRequest)
    bulk = {"registers": [{"name": "kernel"}], "boot_log": noise(60_000).encode()}
    parts = peers.carry(ConnectRequest(attestation={"nonce": b"1", **bulk}))
    assert [next(parts) for _ in range(3)] == [None] * 3
    peers.connect()
    again = ConnectRequest(attestation={"nonce": b"2", **bulk})
    *_, arrived = peers.carry(again)
    assert without_transport(arrived) == again
    assert peers.sent_bytes < 61_000
