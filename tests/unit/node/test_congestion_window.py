"""A node's link on lines of any width, in made-up time: what is under way never silences it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import duration
from souverix.node.link.congestion_window import (
    INITIAL_BYTES,
    MAX_BYTES,
    MIN_BYTES,
    CongestionWindow,
)
from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import SendHeartbeat, SendHello, SendReplayChunk
from souverix.node.link.link import Link
from souverix.node.link.link_states import LinkState

STEP_S = 0.01
FENCE = nodelink_pb2.Fence(controller="zone-a1")


def said(**kind: object) -> nodelink_pb2.ConnectResponse:
    return nodelink_pb2.ConnectResponse(fence=FENCE, **kind)  # type: ignore[arg-type]


def returning(lease_ttl_s: float) -> Link:
    """A link behind its lock, whose turn has come."""
    link = Link(DialPlan(["a"], lambda: 0.0), FENCE, heartbeat_s=5.0)
    link.tick(0.0)
    link.sent(SendHello(), 0.0)
    welcome = nodelink_pb2.Welcome(silence_limit=duration(lease_ttl_s), locked=True)
    link.receive(said(welcome=welcome), 0.0)
    link.receive(said(replay_turn=nodelink_pb2.ReplayTurn(first_sequence=1)), 0.0)
    return link


class Line:
    """Carries frames up one after another, at so many bytes a second and after `delay_s`; replies take the delay."""

    def __init__(self, bytes_per_s: float, delay_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._delay_s = delay_s
        self._free_s = 0.0
        self._answers: deque[tuple[float, int]] = deque()

    def carry(self, size: int, now_s: float, ping_ms: int | None) -> None:
        self._free_s = max(self._free_s, now_s) + size / self._bytes_per_s
        if ping_ms is not None:
            self._answers.append((self._free_s + 2 * self._delay_s, ping_ms))

    @property
    def arrived_s(self) -> float:
        return self._free_s + self._delay_s

    def answers(self, now_s: float) -> Iterator[int]:
        while self._answers and self._answers[0][0] <= now_s:
            yield self._answers.popleft()[1]


def replay_s(link: Link, line: Line, backlog: int, patience_s: float) -> float:
    """Seconds until the whole backlog has arrived. Fails when the link is left."""
    now_s, left = 0.0, backlog
    while now_s < patience_s:
        now_s += STEP_S
        for ping_ms in line.answers(now_s):
            link.receive(said(heartbeat_ack=nodelink_pb2.HeartbeatAck(ping_ms=ping_ms)), now_s)
        link.tick(now_s)
        assert link.state is LinkState.RETURNING, f"left after {now_s:.1f} s, {left} bytes to go"
        # The stream takes whatever is written: buffers on the way are large.
        while (send := next(link.sendable(now_s), None)) is not None:
            if isinstance(send, SendReplayChunk):
                size = min(send.max_bytes, left)
                left -= size
                line.carry(size, now_s, None)
                link.sent(send, now_s, size=size, is_end=not left)
                if not left:
                    return line.arrived_s
            else:
                assert isinstance(send, SendHeartbeat)
                line.carry(20, now_s, send.ping_ms)
                link.sent(send, now_s, size=20)
    raise AssertionError(f"{left} bytes were not sent within {patience_s} s")


@pytest.mark.parametrize("lease_ttl_s", [3.0, 10.0])
@pytest.mark.parametrize("delay_s", [0.0, 0.3])
@pytest.mark.parametrize("bytes_per_s", [12_000, 40_000, 180_000, 10_000_000])
def test_a_backlog_passes_over_a_thin_line_without_silencing_its_node(
    bytes_per_s: int, delay_s: float, lease_ttl_s: float
) -> None:
    backlog = 1024 * 1024
    needed_s = backlog / bytes_per_s
    took_s = replay_s(
        returning(lease_ttl_s), Line(bytes_per_s, delay_s), backlog, 2 * needed_s + 30
    )
    # A line that is busy most of the time, and some round trips at its beginning.
    assert took_s < 1.5 * needed_s + 10 * (2 * delay_s + STEP_S)


def test_more_goes_while_answers_come_soon_and_less_when_they_are_late() -> None:
    pace = CongestionWindow()
    now_s = 100.0
    allowed = [2 * pace.piece_bytes]
    for took_s in (0.1, 0.1, 0.1, 0.1, 5.0, 2.5, 5.0):
        pace.sent(pace.piece_bytes)
        asked = pace.needs_heartbeat
        pace.pinged(round(now_s * 1000))
        assert (asked, pace.needs_heartbeat) == (True, False)
        now_s += took_s
        pace.answered(round((now_s - took_s) * 1000), now_s, lease_ttl_s=9.0)
        allowed.append(2 * pace.piece_bytes)
    growing = [INITIAL_BYTES, 2 * INITIAL_BYTES, 4 * INITIAL_BYTES, MAX_BYTES, MAX_BYTES]
    assert allowed == [*growing, MAX_BYTES // 2, MAX_BYTES // 2, MAX_BYTES // 4]


def test_what_was_sent_after_a_sign_of_life_is_not_heard_of_by_its_answer() -> None:
    pace = CongestionWindow()
    pace.sent(INITIAL_BYTES // 2)
    pace.pinged(1000)
    pace.sent(2 * INITIAL_BYTES)
    assert not pace.has_room
    pace.answered(999, 1.0, lease_ttl_s=9.0)
    assert not pace.has_room, "an older answer says nothing of it"
    pace.answered(1000, 5.0, lease_ttl_s=9.0)
    assert not pace.has_room
    assert pace.needs_heartbeat, "the rest is to be heard of, too"


def test_a_line_that_broke_full_is_given_less_and_one_that_broke_idle_is_not() -> None:
    pace = CongestionWindow()
    pace.reset()
    assert pace.piece_bytes == INITIAL_BYTES // 2
    for _ in range(10):
        pace.sent(MAX_BYTES)
        pace.reset()
        assert pace.has_room
    assert pace.piece_bytes == MIN_BYTES // 2
