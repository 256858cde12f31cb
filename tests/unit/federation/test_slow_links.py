"""Tests that sessions make progress on any working link, and still detect a dead link."""

import base64
import random
from functools import partial

import pytest

from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from federation.sync.intake import SLOW_LINK_AFTER_MS
from federation.sync.link.transport import MAX_FRAME_BYTES
from federation.sync.outbox import PART_BYTES
from federation.writes.proposal import Proposal
from souverix.internal.v1 import sync_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.session_wire import policy_versions
from tests.unit.federation.slow_link import SlowLink

THIN, FAR, FAST = (32, 600), (256, 5000), (100_000, 0)
SLOW = pytest.mark.parametrize("path", [THIN, FAR], ids=["thin", "far"])
DOMAIN = "region-a"


def write_noise(writer: MemoryController, commits: int, events: int, event_bytes: int) -> Key:
    """Writes nodes with names that do not compress below `event_bytes`. Returns the key of the last one."""
    rng, domain = random.Random(len(writer.commits)), writer.identity.domain

    def write(commit: int, proposal: Proposal) -> None:
        for event in range(events):
            spec = node_pb2.NodeSpec(display_name=base64.b64encode(rng.randbytes(event_bytes)).decode())
            proposal.write(domain, f"nodes/n{commit}-{event}", NODE_SPEC, spec, principal="user:a")

    for commit in range(commits):
        writer.submit(partial(write, commit))
    return Key(domain, f"nodes/n{commits - 1}-{events - 1}", NODE_SPEC)


def connect_slow_link(child: MemoryController, parent: MemoryController, path: tuple[int, int]) -> SlowLink:
    line = SlowLink(child, parent, *path)
    line.run_until(lambda: line.below.session.is_in_sync and line.above.session.is_in_sync, 60)
    return line


@pytest.mark.parametrize("is_up", [True, False], ids=["up", "down"])
@pytest.mark.parametrize(
    ("path", "cut_s", "commits", "events"),
    [(THIN, 15, 150, 1), (THIN, 15, 1, 150), (FAR, 40, 1000, 1), (FAR, 22, 1, 180)],
    ids=["thin", "thin, one commit", "far", "far, one commit"],
)
def test_backlog_arrives_despite_disconnects_with_little_retransmission(
    root: MemoryController,
    region: MemoryController,
    path: tuple[int, int],
    cut_s: int,
    commits: int,
    events: int,
    *,
    is_up: bool,
) -> None:
    writer, reader = (region, root) if is_up else (root, region)
    last = write_noise(writer, commits, events, 2000)
    line = SlowLink(region, root, *path)
    line.run_until(lambda: reader.state.winner(last), 600, cut_s)
    assert line.sessions > 2
    assert commits * events * 2000 / line.carried_bytes >= 0.7


@SLOW
def test_bidirectional_backlog_saturates_the_link_in_one_session(
    root: MemoryController, region: MemoryController, path: tuple[int, int]
) -> None:
    line = connect_slow_link(region, root, path)
    commits = path[0] * 6
    up, down = (write_noise(controller, commits, 1, 2000) for controller in (region, root))
    line.below.wake()
    line.above.wake()
    ideal_s = commits * 2000 / (path[0] * 125)
    line.run_until(lambda: root.state.winner(up) and region.state.winner(down), 2 * ideal_s)
    assert line.sessions == 1


@SLOW
def test_a_control_event_overtakes_a_backlog_in_the_middle_of_a_commit(
    root: MemoryController, region: MemoryController, path: tuple[int, int]
) -> None:
    line = connect_slow_link(region, root, path)
    last = write_noise(region, 8, 150, 2000)
    line.below.wake()
    line.run(30)
    region.write_policy(DOMAIN, "urgent")
    line.below.wake()
    line.run_until(lambda: policy_versions(root, DOMAIN) == {"urgent"}, 3 + 1.5 * path[1] / 1000)
    assert root.state.winner(last) is None


@SLOW
def test_session_survives_a_bandwidth_drop(
    root: MemoryController, region: MemoryController, path: tuple[int, int]
) -> None:
    line = connect_slow_link(region, root, FAST)
    last = write_noise(region, 6, 150, 2000)
    line.below.wake()
    line.run(0.1)
    line.kbit_per_s, line.round_trip_ms = path
    assert line.run_until(lambda: root.state.winner(last), 600) > 15
    assert line.sessions == 1


@pytest.mark.parametrize("is_up", [True, False], ids=["up", "down"])
def test_first_short_contact_after_a_fast_link_applies_events(
    root: MemoryController, region: MemoryController, *, is_up: bool
) -> None:
    writer, reader = (region, root) if is_up else (root, region)
    in_port = write_noise(writer, 200, 1, 2000)
    line = connect_slow_link(region, root, FAST)
    assert reader.state.winner(in_port)
    write_noise(writer, 200, 1, 2000)
    offset = reader.state.next_offset

    line.kbit_per_s, line.round_trip_ms = 128, 600
    line.cut()

    line.run_until(lambda: reader.state.next_offset > offset, 5)


def test_session_switches_to_large_frames_on_a_fast_link(root: MemoryController, region: MemoryController) -> None:
    line = connect_slow_link(region, root, FAST)
    last = write_noise(region, 400, 1, 10_000)
    line.cut()
    line.run_until(lambda: root.state.winner(last), 60)
    sizes = [frame.ByteSize() for frame in line.below.sent if frame.HasField("batches")]
    assert sizes[0] < 2 * PART_BYTES
    assert sum(size for size in sizes if size > 2 * PART_BYTES) > 0.75 * sum(sizes)


def test_timeout_grows_if_the_round_trip_exceeds_it(root: MemoryController, region: MemoryController) -> None:
    region.write_policy(DOMAIN, "v1")
    line = SlowLink(region, root, 256, 24_000)
    line.run_until(lambda: policy_versions(root, DOMAIN) == {"v1"}, 400)


@pytest.mark.parametrize(("path", "limit_s"), [(FAST, 16), (THIN, 16), (FAR, 45)])
def test_dead_link_is_detected(
    root: MemoryController, region: MemoryController, path: tuple[int, int], limit_s: int
) -> None:
    line = connect_slow_link(region, root, path)
    line.run(60)
    line.kbit_per_s = 0
    line.run_until(lambda: line.sessions == 2, limit_s)


@SLOW
@pytest.mark.parametrize("off_ms", [0, 20_000, -20_000])
def test_clock_skew_is_distinguished_from_latency(
    root: MemoryController, region: MemoryController, path: tuple[int, int], off_ms: int
) -> None:
    write_noise(region, 4, 150, 2000)
    region.now_ms += off_ms
    true_ms = region.now_ms - root.now_ms
    line = SlowLink(region, root, *path)
    for second in range(40):
        line.run(1)
        for end, sign in ((line.above, 1), (line.below, -1)):
            clock_ms = end.session.heartbeats.peer_clock_ms(end.now_ms, end.now_ms)
            if clock_ms is None:
                assert second < 15
                continue
            skew_ms = sign * (clock_ms - end.now_ms)
            assert min(0, true_ms) <= skew_ms <= max(0, true_ms)
            assert abs(skew_ms) >= abs(true_ms) - path[1] - 5000


def test_child_on_a_slow_link_releases_its_replay_slot(root: MemoryController, region: MemoryController) -> None:
    class Places:
        is_taken = False

        def try_admit(self, controller: str, backlog_events: int) -> None:
            self.is_taken = True

        def release(self, controller: str) -> None:
            self.is_taken = False

    places, last = Places(), write_noise(region, 1, 150, 2000)
    line = SlowLink(region, root, *THIN, replay_limit=places)
    line.below.sent[0].hello.backlog_events = 20_000
    line.run(SLOW_LINK_AFTER_MS / 2000)
    assert places.is_taken
    line.run_until(lambda: not places.is_taken, SLOW_LINK_AFTER_MS / 1000)
    assert root.state.winner(last) is None


def test_large_driver_frame_arrives_and_small_frames_overtake_it(
    root: MemoryController, region: MemoryController
) -> None:
    line = connect_slow_link(region, root, THIN)
    noise = random.Random(1).randbytes(100_000)
    frames = [
        sync_pb2.Frame(chunk=sync_pb2.Chunk(data=noise)),
        sync_pb2.Frame(forward=sync_pb2.Forward(id=1, request=noise + bytes(MAX_FRAME_BYTES // 2))),
        sync_pb2.Frame(forward=sync_pb2.Forward(id=2)),
    ]
    for frame in frames:
        line.below.session.transport.put(frame)
        line.run(3)
    line.run_until(lambda: len(line.above.passed) == 3, 70)
    assert (line.above.passed, line.sessions) == (frames[::-1], 1)


def test_peer_knows_that_a_backlog_is_in_transit(root: MemoryController, region: MemoryController) -> None:
    last = write_noise(region, 100, 1, 2000)
    line = SlowLink(region, root, *THIN)
    heartbeats = line.above.session.heartbeats
    line.run(1)
    assert line.run_until(lambda: not heartbeats.peer_has_backlog, 100) > 50
    line.run_until(lambda: root.state.winner(last), 3)
