from collections.abc import Callable

import pytest

from federation.events.aspects import NODE_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.sync.outbox import (
    CONTROL_SEEK_COMMITS,
    LEAD_BYTES,
    MAX_BATCHES_PER_FRAME,
    MAX_JOINED_BYTES,
    PART_BYTES,
    Outbox,
    ReadLog,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


@pytest.fixture
def region() -> MemoryController:
    return child_controller(root_controller(), "region-a-control", "region-a")


def control_of(controller: MemoryController) -> StreamId:
    return StreamId("region-a", controller.identity.origin, Lane.CONTROL)


def state_of(controller: MemoryController) -> StreamId:
    return control_of(controller)._replace(lane=Lane.STATE)


def own_only(stream: StreamId) -> bool:
    return stream.origin.controller == "region-a-control"


#: More than any of these tests buffers.
PLENTY = 64 * 1024 * 1024


def new_outbox(
    controller: MemoryController,
    wanted: Callable[[StreamId], bool] = own_only,
    batch_events: int = 0,
    max_deferred_bytes: int = PLENTY,
) -> Outbox:
    return Outbox(controller.state, wanted, batch_events, max_deferred_bytes)


def outbox_of(controller: MemoryController, batch_events: int = 0, max_deferred_bytes: int = PLENTY) -> Outbox:
    outbox = new_outbox(controller, batch_events=batch_events, max_deferred_bytes=max_deferred_bytes)
    outbox.reposition()
    return outbox


def frames(outbox: Outbox, in_flight_bytes: int = 0) -> list[tuple[sync_pb2.EventBatches, int]]:
    """Returns the frames that are sent now, given the amount of data in flight."""
    found = []
    while (taken := outbox.next_frame(in_flight_bytes)) is not None:
        found.append((taken[0].batches, taken[1]))
    return found


def write_node(controller: MemoryController, name: str = "n1", size: int = 1) -> None:
    spec = node_pb2.NodeSpec(display_name="x" * size)
    controller.submit(lambda p: p.write("region-a", f"nodes/{name}", NODE_SPEC, spec, principal="user:a"))


def commits_from(controller: MemoryController, reading: ReadLog, count: int = 1000) -> list[event_pb2.Commit]:
    return controller.commits[reading.first_offset : reading.first_offset + count]


def spans(batches: sync_pb2.EventBatches) -> list[tuple[StreamId, int, int]]:
    return [
        (stream_from_message(batch.stream), batch.first_sequence, batch.signature.sequence) for batch in batches.batches
    ]


def take_ready(outbox: Outbox) -> list[tuple[StreamId, int, int]]:
    """Dequeues the ready batches, and returns the stream and the first and last sequence number of each."""
    found = []
    for batches, size in frames(outbox):
        assert size == sum(len(e) for batch in batches.batches for e in batch.events)
        for batch in batches.batches:
            assert batch.signature.sequence == batch.first_sequence + len(batch.events) - 1
            stream = stream_from_message(batch.stream)
            found.append((stream, batch.first_sequence, batch.signature.sequence))
    return found


def drain_outbox(controller: MemoryController, outbox: Outbox) -> list[tuple[StreamId, int, int]]:
    found = []
    while (reading := outbox.next_read()) is not None:
        outbox.add_commits(reading, commits_from(controller, reading))
        found += take_ready(outbox)
    return found


def test_commits_of_a_stream_are_joined_into_one_batch_with_the_last_signature(region: MemoryController) -> None:
    for number in range(20):
        region.write_policy("region-a", f"v{number}")
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading))
    assert outbox.is_drained is False
    [(batches, _)] = frames(outbox)
    [batch] = batches.batches
    assert batch.signature == region.commits[-1].batches[0].signature
    assert (batch.first_sequence, batch.signature.sequence, len(batch.events)) == (1, 20, 20)
    assert outbox.is_drained


def test_event_bytes_are_sent_unchanged(region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading))
    [(batches, _)] = frames(outbox)
    assert list(batches.batches[0].events) == list(region.commits[-1].batches[0].events)


def test_joined_batches_respect_the_strategys_event_limit(region: MemoryController) -> None:
    for number in range(5):
        region.write_policy("region-a", f"v{number}")
    lengths = [last - first + 1 for _, first, last in drain_outbox(region, outbox_of(region, 2))]
    assert lengths == [2, 2, 1]


def test_joined_batches_and_frames_are_split_by_size(region: MemoryController) -> None:
    for _ in range(5):
        write_node(region, size=MAX_JOINED_BYTES // 3)
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading))
    sizes = [size for _, size in frames(outbox)]
    assert len(sizes) == 3
    assert max(sizes) <= MAX_JOINED_BYTES


def test_batches_per_frame_are_limited(region: MemoryController) -> None:
    def decide(proposal: Proposal) -> None:
        for number in range(MAX_BATCHES_PER_FRAME + 1):
            proposal.write(f"domain-{number}", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(), principal="a")

    region.submit(decide)
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading))
    assert [len(batches.batches) for batches, _ in frames(outbox)] == [MAX_BATCHES_PER_FRAME, 1]


def overtaken(region: MemoryController) -> None:
    """Fifteen state events in as many commits, and a control event among the last of them."""
    for _ in range(10):
        write_node(region)
    region.write_policy("region-a", "urgent")
    for _ in range(5):
        write_node(region)


@pytest.mark.parametrize("max_deferred_bytes", [1, 300, PLENTY])
def test_control_events_overtake_earlier_events(region: MemoryController, max_deferred_bytes: int) -> None:
    overtaken(region)
    outbox = outbox_of(region, max_deferred_bytes=max_deferred_bytes)
    order = []
    while (reading := outbox.next_read()) is not None or not outbox.is_drained:
        if reading is not None:
            outbox.add_commits(reading, commits_from(region, reading, count=3))
        while (frame := outbox.next_frame(LEAD_BYTES)) is not None:
            order += spans(frame[0].batches)
    assert order[0] == (control_of(region), 1, 1)
    assert [span for stream, *span in order if stream.lane is Lane.CONTROL] == [[1, 1]]
    numbers = [n for s, first, last in order if s.lane is Lane.STATE for n in range(first, last + 1)]
    assert numbers == list(range(1, 16))


def test_log_is_read_once_if_deferred_batches_fit_in_memory(region: MemoryController) -> None:
    overtaken(region)
    outbox = outbox_of(region)
    offsets = []
    while (reading := outbox.next_read()) is not None:
        commits = commits_from(region, reading, count=3)
        offsets += [commit.offset for commit in commits]
        outbox.add_commits(reading, commits)
        frames(outbox, LEAD_BYTES)
    assert offsets == sorted(set(offsets))
    assert outbox.is_drained


def test_link_stays_busy_while_scanning_for_control_events(region: MemoryController) -> None:
    overtaken(region)
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading, count=3))
    assert outbox.next_frame(LEAD_BYTES) is None
    lead = outbox.next_frame(LEAD_BYTES - 1)
    assert lead is not None
    assert spans(lead[0].batches) == [(state_of(region), 1, 3)]


def test_control_event_written_during_a_backlog_is_fetched_separately(region: MemoryController) -> None:
    for _ in range(CONTROL_SEEK_COMMITS + 10):
        write_node(region)
    outbox = outbox_of(region, max_deferred_bytes=1)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading, count=2))
    region.write_policy("region-a", "urgent")

    reading = outbox.next_read()

    assert reading == ReadLog(region.state.next_offset - 1, control_only=True)
    assert outbox.add_commits(reading, commits_from(region, reading))
    frame = outbox.next_frame(LEAD_BYTES)
    assert frame is not None
    assert spans(frame[0].batches) == [(control_of(region), 1, 1)]


def test_backlog_leaves_capacity_for_live_control_events(region: MemoryController) -> None:
    overtaken(region)
    outbox = outbox_of(region)
    while (reading := outbox.next_read()) is not None:
        outbox.add_commits(reading, commits_from(region, reading, count=3))
        outbox.next_frame(1, expect_control_events=True)
    assert outbox.next_frame(1, expect_control_events=True) is None
    assert outbox.next_frame(0, expect_control_events=True) is not None


def test_joined_batch_is_split_at_its_signatures_during_live_control_traffic(region: MemoryController) -> None:
    for _ in range(9):
        write_node(region, size=PART_BYTES // 2)
    region.write_policy("region-a", "urgent")
    outbox = outbox_of(region)
    reading = outbox.next_read()
    assert reading is not None
    outbox.add_commits(reading, commits_from(region, reading)[:-1])
    parts = []
    while (part := outbox.next_frame(0, expect_control_events=True)) is not None:
        parts += spans(part[0].batches)
        [batch] = part[0].batches.batches
        signed = [r for commit in region.commits for r in commit.batches if r.signature == batch.signature]
        assert signed
        assert batch.signature.sequence == batch.first_sequence + len(batch.events) - 1
        assert part[1] == sum(map(len, batch.events))
    state = state_of(region)
    assert parts == [(state, 1, 2), (state, 3, 4), (state, 5, 6), (state, 7, 8), (state, 9, 9)]


def test_control_events_from_before_the_session_are_not_live(region: MemoryController) -> None:
    overtaken(region)
    outbox = outbox_of(region)
    live = []
    while (reading := outbox.next_read()) is not None:
        live.append(outbox.add_commits(reading, commits_from(region, reading, count=3)))
        outbox.next_frame(LEAD_BYTES)
    assert not any(live)


def test_only_requested_streams_are_sent(region: MemoryController) -> None:
    region.write_policy("region-a", "v1")
    streams = {stream for stream, _, _ in drain_outbox(region, outbox_of(region))}
    assert streams == {control_of(region)}


def test_only_missing_events_are_sent_even_within_a_batch(region: MemoryController) -> None:
    key = Key("region-a", "nodes/n1", NODE_SPEC)
    region.submit(lambda p: [p.write(*key, node_pb2.NodeSpec(), principal="user:a") for _ in range(5)])
    write_node(region)
    outbox = new_outbox(region)
    outbox.record_peer_position(state_of(region), 3)
    outbox.reposition()
    assert drain_outbox(region, outbox) == [(state_of(region), 4, 6)]


def test_nothing_is_sent_to_a_peer_that_is_ahead(region: MemoryController) -> None:
    write_node(region)
    outbox = new_outbox(region)
    outbox.record_peer_position(state_of(region), 9)
    outbox.reposition()
    assert drain_outbox(region, outbox) == []
    assert outbox.sent[state_of(region)] == 9
    assert outbox.is_drained


def test_reading_starts_at_the_peers_first_missing_event(region: MemoryController) -> None:
    for _ in range(6):
        write_node(region)
    outbox = new_outbox(region)
    outbox.record_peer_position(state_of(region), 4)
    outbox.reposition()
    fifth = region.state.streams[state_of(region)].index.find_offset(5)
    reading = outbox.next_read()
    assert reading is not None
    assert reading.first_offset == fifth


def test_stream_requested_mid_session_is_sent_from_its_first_event(region: MemoryController) -> None:
    wanted = {control_of(region)}
    for _ in range(4):
        write_node(region)
    region.write_policy("region-a", "v1")
    outbox = new_outbox(region, wanted.__contains__)
    outbox.reposition()
    assert drain_outbox(region, outbox) == [(control_of(region), 1, 1)]
    write_node(region)

    wanted.add(state_of(region))
    before = drain_outbox(region, outbox)
    outbox.reposition()

    assert before == []
    assert drain_outbox(region, outbox) == [(state_of(region), 1, 5)]


def test_in_flight_read_does_not_undo_repositioning(region: MemoryController) -> None:
    wanted = {control_of(region)}
    write_node(region)
    region.write_policy("region-a", "v1")
    outbox = new_outbox(region, wanted.__contains__)
    outbox.reposition()
    reading = outbox.next_read()
    assert reading is not None

    wanted.add(state_of(region))
    outbox.reposition()
    outbox.add_commits(reading, commits_from(region, reading))

    assert sorted(take_ready(outbox) + drain_outbox(region, outbox)) == [
        (control_of(region), 1, 1),
        (state_of(region), 1, 1),
    ]


def test_control_stream_requested_mid_session_also_has_priority(region: MemoryController) -> None:
    wanted = {state_of(region)}
    region.write_policy("region-a", "v1")
    for _ in range(3):
        write_node(region)
    outbox = new_outbox(region, wanted.__contains__)
    outbox.reposition()
    drain_outbox(region, outbox)
    for _ in range(3):
        write_node(region)

    wanted.add(control_of(region))
    outbox.reposition()

    assert drain_outbox(region, outbox) == [(control_of(region), 1, 1), (state_of(region), 4, 6)]
