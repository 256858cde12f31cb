"""Tests that reports are batched into frames without delaying other events."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from federation.events.aspects import ACTUAL_STATE, COMMAND, NODE_SPEC
from federation.events.identifiers import Key, Lane
from federation.state.applied import AppliedCommit
from federation.sync.outbox import SHARED_BYTES
from federation.sync.pacing import BURST, has_only_reports
from souverix.internal.v1 import records_pb2
from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.session_wire import SessionEnd, connect_and_sync, exchange_frames, write_node

DOMAIN = "region-a"
REPORT = Key(DOMAIN, "nodes/n1", ACTUAL_STATE)


def report(child_end: SessionEnd, parent_end: SessionEnd) -> None:
    state = node_pb2.ActualState(components=running_app(f"1.{len(child_end.controller.commits)}"))
    child_end.controller.submit(lambda p: p.write(*REPORT, state, principal="node:n1"))
    child_end.execute_effects(child_end.session.on_commit(child_end.now_ms, is_routine=True))
    exchange_frames(child_end, parent_end)


def has_all(child_end: SessionEnd, parent_end: SessionEnd) -> bool:
    streams = child_end.controller.state.streams
    return all(parent_end.controller.state.received(s) == stream_state.received for s, stream_state in streams.items())


def test_only_report_only_commits_may_be_delayed() -> None:
    spec = Key(DOMAIN, "nodes/n1", NODE_SPEC)
    commits: list[list[Key]] = [[REPORT], [REPORT, spec], []]
    assert [has_only_reports(AppliedCommit(0, keys)) for keys in commits] == [True, False, False]


def test_first_reports_are_sent_immediately_and_later_ones_once_per_tick(
    root: MemoryController, region: MemoryController
) -> None:
    child_end, parent_end = connect_and_sync(region, root)
    child_end.commits_a_reading = 100
    for _ in range(BURST):
        report(child_end, parent_end)
        assert has_all(child_end, parent_end)
    child_end.sent.clear()
    for _ in range(3):
        for _ in range(20):
            report(child_end, parent_end)
        child_end.tick()
    assert [len(batch.events) for batch in child_end.batches_sent()] == [20, 20, 20]
    child_end.tick()
    report(child_end, parent_end)
    assert has_all(child_end, parent_end)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.lists(st.tuples(st.integers(0, 2 * BURST), st.booleans()), max_size=5))
def test_tick_or_other_write_flushes_all_paced_reports(
    root: MemoryController, region: MemoryController, steps: list[tuple[int, bool]]
) -> None:
    child_end, parent_end = connect_and_sync(region, root)
    for reports, is_tick in steps:
        for _ in range(reports):
            report(child_end, parent_end)
        if is_tick:
            child_end.tick()
        else:
            write_node(region, DOMAIN)
            child_end.wake()
        exchange_frames(child_end, parent_end)
        assert has_all(child_end, parent_end)
        assert child_end.session.is_in_sync


@pytest.mark.parametrize(("is_routine", "frames"), [(True, 1), (False, 2)])
def test_large_batch_with_control_events_is_sent_without_waiting_for_acknowledgements(
    root: MemoryController, region: MemoryController, is_routine: bool, frames: int
) -> None:
    child_end, _ = connect_and_sync(region, root)
    child_end.sent.clear()
    command = records_pb2.CommandRecord(command_id="c1")
    region.submit(lambda p: p.write(DOMAIN, "commands/c1", COMMAND, command, principal="user:a"))
    write_node(region, DOMAIN, size=2 * SHARED_BYTES)

    child_end.execute_effects(child_end.session.on_commit(child_end.now_ms, is_routine=is_routine))

    assert child_end.kinds_sent() == ["batches"] * frames
    assert [Lane(batch.stream.lane) for batch in child_end.batches_sent()] == [Lane.CONTROL, Lane.STATE]
