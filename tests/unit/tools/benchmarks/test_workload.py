import time
from collections import Counter

import pytest

from controller.eventlog.encoding import CHECKSUM_BYTES
from controller.eventlog.port import EMPTY_HASH, Head
from federation.events.codec import ASPECTS
from souverix.internal.v1 import event_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tools.benchmarks import zone_log
from tools.benchmarks.workload import MIX, records, values


def test_same_seed_produces_the_same_records() -> None:
    assert list(records(50, seed=3)) == list(records(50, seed=3))
    assert list(records(50, seed=3)) != list(records(50, seed=4))


def test_record_mix_matches_the_declared_proportions() -> None:
    found = Counter(record.aspect for record in records(100))
    assert found == {aspect: 10 * count for aspect, count in Counter(MIX).items()}
    assert found.keys() <= ASPECTS.keys()


def test_values_have_realistic_sizes() -> None:
    sizes = [len(value) for value in values(200)]
    assert 300 < sum(sizes) / len(sizes) < 420


def test_half_of_a_zones_events_are_committed_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zone_log, "SECTION_EVENTS", 10)
    zone = child_controller(root_controller(), "edge-zone-a1-control", "edge-zone-a1")
    events = [sum(len(batch.events) for batch in commit.batches) for commit in commits_of(zone, 40)]
    assert events == [*([1] * 10), 10, *([1] * 10), 10]


def test_generated_zone_log_verifies_on_another_controller() -> None:
    root = root_controller()
    zone = child_controller(root, "edge-zone-a1-control", "edge-zone-a1")
    root.now_ms = time.time_ns() // 1_000_000
    for commit in commits_of(zone, 40):
        for batch in commit.batches:
            root.receive(zone.name, batch)
    for stream, stream_state in zone.state.streams.items():
        if stream.origin == zone.identity.origin:
            assert root.state.streams[stream].applied == stream_state.received


def commits_of(zone: MemoryController, count: int) -> list[event_pb2.Commit]:
    head = Head(zone.state.next_offset, EMPTY_HASH, bytes(16))
    writer = zone_log.ZoneLogWriter(zone.state, head, zone.identity, zone.signer)
    return [
        event_pb2.Commit.FromString(stored[len(EMPTY_HASH) : -CHECKSUM_BYTES])
        for _, stored in writer.commits(records(count))
    ]
