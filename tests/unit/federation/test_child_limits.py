"""Tests a child's daily sync limits and their enforcement in a session."""

import pytest

from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Lane
from federation.sync.child_limits import DAY_MS, ChildBudget, DataCategory, LimitMeasure, read_child_limit
from souverix.v1 import domain_pb2
from souverix.v1.child_limit_pb2 import ChildLimit
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController
from tests.unit.federation.session_wire import (
    SessionEnd,
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
    write_node,
)

HOUR_MS = DAY_MS // 24


def throttled_categories(budget: ChildBudget, now_ms: int) -> set[DataCategory]:
    return {wait.data for wait in budget.throttles(now_ms)}


# The budget.


def test_a_child_without_limits_never_waits() -> None:
    budget = ChildBudget(ChildLimit, {}, 0)
    budget.charge(DataCategory.REPORTS, 10**9, 10**12)
    assert budget.throttles(0) == []
    assert budget.usage(0) == []


def test_exhausted_limit_is_reported_and_recovers_after_an_hour() -> None:
    budget = ChildBudget(lambda: ChildLimit(events_per_day=2400), {}, 0)
    budget.charge(DataCategory.REPORTS, 2399, 10**9)
    assert budget.throttles(0) == []
    budget.charge(DataCategory.REPORTS, 1, 0)
    (wait,) = budget.throttles(0)
    assert (wait.data, wait.until_ms) == (DataCategory.REPORTS, HOUR_MS + 1)
    assert wait.reason == "daily limit of 2400 events reached for state and telemetry"
    assert throttled_categories(budget, HOUR_MS - 1) == {DataCategory.REPORTS}
    assert throttled_categories(budget, HOUR_MS + 1) == set()


def test_reports_do_not_block_commands_or_audit_events() -> None:
    budget = ChildBudget(lambda: ChildLimit(events_per_day=100), {}, 0)
    budget.charge(DataCategory.REPORTS, 1000, 0)
    assert throttled_categories(budget, 0) == {DataCategory.REPORTS}
    budget.charge(DataCategory.RECORDS, 100, 0)
    assert throttled_categories(budget, 0) == {DataCategory.REPORTS, DataCategory.RECORDS}


def test_bytes_and_blobs_have_separate_limits() -> None:
    budget = ChildBudget(lambda: ChildLimit(event_bytes_per_day=1000, blob_bytes_per_day=10), {}, 0)
    budget.charge(DataCategory.REPORTS, 1, 1000)
    assert throttled_categories(budget, 0) == {DataCategory.REPORTS}
    budget.charge(DataCategory.BLOBS, 0, 10)
    assert throttled_categories(budget, 0) == {DataCategory.REPORTS, DataCategory.BLOBS}


def test_usage_survives_a_restart() -> None:
    reports = LimitMeasure(DataCategory.REPORTS, in_bytes=False)
    budget = ChildBudget(lambda: ChildLimit(events_per_day=24), {reports: 24}, -6 * HOUR_MS)
    used = {use.measure: use.used for use in budget.usage(0)}
    assert used[reports] == 18


def test_child_uses_its_own_limit_or_the_default(root: MemoryController) -> None:
    assert read_child_limit(root.state, ROOT, "region-a") == ChildLimit()
    declare(root, ChildLimit(events_per_day=1), ChildLimit(domain="region-b", events_per_day=2))
    assert read_child_limit(root.state, ROOT, "region-a").events_per_day == 1
    assert read_child_limit(root.state, ROOT, "region-b").events_per_day == 2


# The session.


def declare(controller: MemoryController, *limits: ChildLimit) -> None:
    """Declares the limits of a controller's children."""
    domain = controller.identity.domain
    spec = domain_pb2.DomainSpec(child_limits=limits)
    controller.submit(lambda p: p.write(domain, f"domains/{domain}", DOMAIN_SPEC, spec, principal="user:a"))


@pytest.fixture
def budget(root: MemoryController) -> ChildBudget:
    """The budget of region-a at the root."""
    return ChildBudget(lambda: read_child_limit(root.state, ROOT, "region-a"), {}, START_MS)


def connect_with_budget(
    region: MemoryController, root: MemoryController, budget: ChildBudget
) -> tuple[SessionEnd, SessionEnd]:
    return connect_and_sync(region, root, {"get_budget": lambda _: budget})


def write_nodes(region: MemoryController, count: int) -> None:
    for _ in range(count):
        write_node(region, "region-a")


def count_received(controller: MemoryController, lane: Lane) -> int:
    """Returns how many events of the region a controller has."""
    return sum(
        stream_state.received
        for stream, stream_state in controller.state.streams.items()
        if stream.domain == "region-a" and stream.lane is lane
    )


def test_child_over_its_limit_defers_reports_but_sends_commands(
    root: MemoryController, region: MemoryController, budget: ChildBudget
) -> None:
    declare(root, ChildLimit(events_per_day=5))
    child_end, parent_end = connect_with_budget(region, root, budget)
    write_nodes(region, 5)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert count_received(root, Lane.STATE) == 5
    write_nodes(region, 3)
    region.write_policy("region-a", "v7")
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert count_received(root, Lane.STATE) == 5
    assert policy_versions(root, "region-a") == {"v7"}
    assert [wait.data for wait in child_end.session.throttles] == [DataCategory.REPORTS]
    assert not child_end.session.is_in_sync
    assert child_end.session.debt(region.now_ms).events == 3


def test_child_sends_deferred_events_when_its_limit_allows(
    root: MemoryController, region: MemoryController, budget: ChildBudget
) -> None:
    declare(root, ChildLimit(events_per_day=5))
    child_end, parent_end = connect_with_budget(region, root, budget)
    write_nodes(region, 5)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    write_nodes(region, 3)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    until_ms = child_end.session.throttles[0].until_ms
    root.now_ms = region.now_ms = until_ms
    parent_end.execute_effects(parent_end.session.on_ingested((), 0, root.now_ms))
    exchange_frames(child_end, parent_end)
    assert count_received(root, Lane.STATE) == 8
    assert child_end.session.is_in_sync
    assert child_end.closed is None


def test_raised_limit_applies_immediately(
    root: MemoryController, region: MemoryController, budget: ChildBudget
) -> None:
    declare(root, ChildLimit(events_per_day=2))
    write_nodes(region, 2)
    child_end, parent_end = connect_with_budget(region, root, budget)
    write_nodes(region, 4)
    child_end.wake()
    exchange_frames(child_end, parent_end)
    assert count_received(root, Lane.STATE) == 2
    declare(root, ChildLimit(events_per_day=100))
    parent_end.tick()
    exchange_frames(child_end, parent_end)
    assert count_received(root, Lane.STATE) == 6


def test_limits_are_enforced_on_a_child_that_ignores_them(
    root: MemoryController, region: MemoryController, budget: ChildBudget
) -> None:
    declare(root, ChildLimit(events_per_day=2))
    write_nodes(region, 2)
    child_end, parent_end = connect_with_budget(region, root, budget)
    for _ in range(3):
        write_nodes(region, 2)
        child_end.session.throttles = ()
        child_end.execute_effects(child_end.session.on_commit(region.now_ms))
        for frame in list(child_end.outgoing):
            parent_end.take(type(child_end.sent[0]).FromString(frame))
        child_end.outgoing.clear()
        parent_end.outgoing.clear()  # An old child ignores the throttling request.
    assert count_received(root, Lane.STATE) == 2
    again = open_session(region, root, None, {"get_budget": lambda _: budget})
    exchange_frames(*again)
    assert count_received(root, Lane.STATE) == 2
    declare(root)
    again[1].tick()
    exchange_frames(*again)
    assert count_received(root, Lane.STATE) == 8
