"""The paged stream index answers like a plain list of batches, wherever its pages are."""

from array import array
from itertools import takewhile
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from federation.errors import CorruptStore
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import BACKLOG_KINDS
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules import stream_index
from federation.rules.packed_columns import pack_columns, unpack_columns
from federation.rules.stream_index import BATCHES_PER_PAGE, StreamIndex
from federation.rules.streams import StreamState
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.storage import checkpoint, checkpoint_restore
from souverix.trust.keys import Ed25519Verifier
from tests.support.fakes.memory_store import MemoryStore

STREAM = StreamId("zone", Origin("zone-control", "1"), Lane.STATE)
MAX_TIME_MS = 20


class Batch(NamedTuple):
    sequence: int
    offset: int
    time_ms: int
    kinds: dict[str, int]
    timestamp: int


def create_state() -> FederationState:
    return FederationState("zone-control", Ed25519Verifier(), bytes(32))


class StoredStream:
    """One stream with real checkpoints."""

    def __init__(self) -> None:
        state, self.store = create_state(), MemoryStore()
        self.state = state.streams[STREAM] = StreamState(0, b"")
        self.store.follow(state)

    def add(self, batch: Batch) -> None:
        self.state.index.add(*batch)
        self.state.received = batch.sequence
        self.store.record_commit(AppliedCommit(batch.offset, streams={STREAM}))

    def restart(self) -> None:
        self.store.store()
        self.state = self.store.restored(create_state()).streams[STREAM]


def check_event_queries(index: StreamIndex, batches: list[Batch]) -> None:
    ends = [0, *(batch.sequence for batch in batches)]
    assert [index.last_sequence(number) for number in range(len(index))] == ends[1:]
    for sequence in range(ends[-1] + 2):
        remaining = [batch for batch in batches if batch.sequence >= sequence]
        assert index.find_batch(sequence) == len(batches) - len(remaining)
        assert index.find_offset(sequence) == (remaining[0].offset if remaining else None)
        assert index.commit_time_ms(sequence) == (remaining[0].time_ms if remaining else None)
        assert not remaining or index.require_offset(sequence) == remaining[0].offset
        assert index.counts_after(sequence) == {
            kind: sum(batch.kinds.get(kind, 0) for batch in batches if batch.sequence > sequence)
            for kind in BACKLOG_KINDS
        }
    last_in_commit = {batch.offset: batch.sequence for batch in batches}
    for offset in range(max(last_in_commit, default=0) + 2):
        assert index.last_sequence_in_commit(offset) == last_in_commit.get(offset)
    with pytest.raises(IndexError):
        index.require_offset(ends[-1] + 1)
    with pytest.raises(IndexError):
        index.last_sequence(len(batches))


def check_time_queries(index: StreamIndex, batches: list[Batch]) -> None:
    for time_ms in range(-1, MAX_TIME_MS + 2):
        leading_count = sum(takewhile(bool, (batch.time_ms < time_ms for batch in batches)))
        assert index.last_before(time_ms) == (batches[leading_count - 1].sequence if leading_count else 0)
        not_after = [batch.sequence for batch in batches if batch.time_ms <= time_ms]
        assert index.first_after(time_ms) == max(not_after, default=0) + 1
    capped = [min(batch.timestamp, ms_to_hlc(batch.time_ms + MAX_AHEAD_MS)) for batch in batches]
    highest = [max(capped[: number + 1]) for number in range(len(batches))]
    for number, timestamp in enumerate(highest):
        assert index.batch_timestamp(number) == index.clamp_timestamp(number, timestamp + 1) == timestamp
        assert index.clamp_timestamp(number, 0) == max(capped[:number], default=0)
        for probe in (timestamp - 1, timestamp):
            assert index.first_batch_after(probe) == sum(value <= probe for value in highest)


STEPS = st.tuples(
    st.dictionaries(st.sampled_from(BACKLOG_KINDS), st.integers(1, 2), min_size=1, max_size=2),
    st.integers(0, 2),
    st.integers(0, MAX_TIME_MS),
    st.integers(0, MAX_TIME_MS),
    st.sampled_from(["nothing", "nothing", "checkpoint", "restart"]),
)


@given(st.integers(1, 4), st.integers(0, 25).flatmap(lambda size: st.lists(STEPS, min_size=size, max_size=size)))
def test_index_matches_a_list_of_batches(
    batches_per_page: int, steps: list[tuple[dict[str, int], int, int, int, str]]
) -> None:
    stream, batches, sequence, offset = StoredStream(), list[Batch](), 0, 0
    with (
        mock.patch.object(stream_index, "BATCHES_PER_PAGE", batches_per_page),
        mock.patch.object(checkpoint, "BOUNDS_PER_PART", 2),
        mock.patch.object(checkpoint_restore, "BOUNDS_PER_PART", 2),
    ):
        for kinds, offset_step, time_ms, writer_time_ms, action in steps:
            sequence, offset = sequence + sum(kinds.values()), offset + offset_step
            batches.append(Batch(sequence, offset, time_ms, kinds, ms_to_hlc(writer_time_ms + MAX_AHEAD_MS)))
            stream.add(batches[-1])
            if action == "checkpoint":
                stream.store.store()
            elif action == "restart":
                stream.restart()
        check_event_queries(stream.state.index, batches)
        check_time_queries(stream.state.index, batches)


@pytest.fixture
def old_stream() -> StoredStream:
    stream = StoredStream()
    for number in range(1, 10 * BATCHES_PER_PAGE + 1):
        stream.add(Batch(number, number, number, {}, number))
    stream.restart()
    return stream


def test_a_search_loads_only_the_page_with_the_answer(old_stream: StoredStream) -> None:
    index, store = old_stream.state.index, old_stream.store
    assert index.commit_time_ms(len(index)) == len(index)
    assert store.loads == 0
    for search in (index.find_offset, index.first_batch_after, index.last_before, index.first_after):
        store.loads = 0
        search(5 * BATCHES_PER_PAGE + 9)
        assert store.loads in (1, 2)  # This store has no cache, so rereading the page counts too.


@pytest.mark.parametrize("kind", ["index/", "bounds/"])
def test_a_damaged_or_missing_part_fails_the_restore(old_stream: StoredStream, kind: str) -> None:
    parts = old_stream.store.parts
    (name,) = (name for name in parts if name.startswith(kind))
    intact = parts.pop(name)
    outdated = pack_columns([column[:-1] for column in unpack_columns(intact)])
    for damage in ({}, {name: intact[:-1]}, {name: outdated}):
        parts.update(damage)
        with pytest.raises(CorruptStore):
            old_stream.store.restored(create_state())


@given(st.lists(st.integers(0, 2**64 - 1)))
def test_packing_preserves_any_values(values: list[int]) -> None:
    columns = [array("Q", values), array("Q", reversed(values))]
    assert unpack_columns(pack_columns(columns)) == columns
