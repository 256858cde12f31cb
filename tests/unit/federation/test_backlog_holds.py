"""Tests when the events of a backlog are held, and when their hold ends."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from federation.events.codec import Write
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state import backlog_holds
from federation.state.backlog_holds import BacklogHold, BacklogHolds, add_hold, count_missing_events, holds_to_message
from federation.sync import outbox
from federation.sync.backlog_holds import list_bundle_holds
from federation.writes.backlog_holds import end_holds, start_holds
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import SessionEnd, connect_and_sync, exchange_frames, open_session


@pytest.fixture(autouse=True)
def one_commit_per_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "can_join", lambda *_: False)
    monkeypatch.setattr(outbox, "MAX_BATCHES_PER_FRAME", 1)


@pytest.fixture
def child(root: MemoryController) -> MemoryController:
    controller = child_controller(root, "region-a-control", "region-a")
    connect_and_sync(controller, root)
    return controller


def write(controller: MemoryController, count: int, domain: str = ROOT) -> list[Write]:
    return [controller.write_policy(domain, str(number)) for number in range(count)]


def deliver(ends: tuple[SessionEnd, SessionEnd], frame_count: int) -> None:
    """Runs a session until the child has received a number of frames with events."""
    child_end, parent_end = ends
    while frame_count:
        while child_end.outgoing:
            parent_end.take(sync_pb2.Frame.FromString(child_end.outgoing.popleft()))
        child_end.take(frame := sync_pb2.Frame.FromString(parent_end.outgoing.popleft()))
        frame_count -= frame.HasField("batches")


def list_held(controller: MemoryController, writes: list[Write], domain: str = ROOT) -> list[bool]:
    return [any(hold.covers(domain, write) for hold in controller.state.backlog_holds) for write in writes]


def test_a_hold_covers_only_its_backlog_and_ends_with_its_last_event(
    root: MemoryController, child: MemoryController
) -> None:
    earlier = write(root, 1)
    connect_and_sync(child, root)
    backlog = write(root, 3)
    deliver(ends := open_session(child, root), 2)
    later = [root.write_policy(ROOT, "1", subject="policies/other")]

    assert list_held(child, earlier + backlog + later) == [False, True, True, True, False]
    assert count_missing_events(child.state.backlog_holds, child.state.received) == 1
    assert child.replayed().backlog_holds == child.state.backlog_holds
    deliver(ends, 1)
    assert not child.state.backlog_holds


def test_a_backlog_in_one_frame_stores_no_hold(root: MemoryController, child: MemoryController) -> None:
    write(root, 1)
    first_offset = child.state.next_offset
    connect_and_sync(child, root)
    assert child.state.next_offset == first_offset + 1
    assert not child.read(first_offset).HasField("backlog_holds")


def test_a_link_that_is_never_in_sync_releases_earlier_backlogs(
    root: MemoryController, child: MemoryController
) -> None:
    first = write(root, 3)
    deliver(open_session(child, root), 2)
    second = write(root, 3)
    deliver(open_session(child, root), 2)

    assert list_held(child, first + second[:1]) == [False, False, True, True]


def test_a_hold_ends_if_the_parent_has_lost_the_rest(root: MemoryController, child: MemoryController) -> None:
    write(root, 2)
    end = root.state.next_offset
    write(root, 1)
    deliver(open_session(child, root), 2)
    assert child.state.backlog_holds
    root.set_back(end)

    connect_and_sync(child, root)

    assert not child.state.backlog_holds


@pytest.mark.parametrize("is_rest_lost", [False, True])
def test_a_child_inherits_only_the_held_events_of_its_parent(
    root: MemoryController, child: MemoryController, is_rest_lost: bool
) -> None:
    zone = child_controller(child, "zone-control", "zone")
    connect_and_sync(child, root)
    earlier = write(root, 1)
    connect_and_sync(child, root)
    backlog = write(root, 1)
    end = root.state.next_offset
    write(root, 1)
    deliver(open_session(child, root), 1)
    own = write(child, 1, "region-a")

    zone_ends = connect_and_sync(zone, child)
    assert list_held(zone, earlier + backlog) + list_held(zone, own, "region-a") == [False, True, False]

    if is_rest_lost:
        root.set_back(end)
    connect_and_sync(child, root)
    assert zone.state.backlog_holds
    zone_ends[1].wake()
    exchange_frames(*zone_ends)
    assert not zone.state.backlog_holds


def test_a_child_inherits_the_hold_of_a_domain_that_the_backlog_declares(root: MemoryController) -> None:
    region = MemoryController("region-a-control", "region-a", root.root_signer)
    zone = MemoryController("zone-control", "zone", root.root_signer)
    root.declare("region-a", ROOT, region, master=root.name)
    root.declare("zone", "region-a", zone, master=root.name)
    region.receive_from(root)
    zone.receive_from(root)
    zone_ends = connect_and_sync(zone, region)
    write(root, 1)
    root.declare("rack", "zone")
    backlog = write(root, 2, "rack")

    ends = open_session(region, root)
    while "rack" not in region.state.authority.records:
        deliver(ends, 1)
        zone_ends[1].session.inherit_holds()
    deliver(ends, 1)
    zone_ends[1].wake()
    exchange_frames(*zone_ends)

    assert list_held(zone, backlog[:1], "rack") == [True]


@pytest.mark.parametrize("lag_ms", [0, 86_400_000])
def test_an_older_bundle_does_not_end_a_hold(root: MemoryController, child: MemoryController, lag_ms: int) -> None:
    root.now_ms += lag_ms
    write(root, 1)
    scope = connect_and_sync(child, root)[1].session.scope
    old_hold, *_ = list_bundle_holds(scope, {})
    write(root, 2)
    deliver(open_session(child, root), 1)

    child.submit(lambda proposal: end_holds(proposal, (), old_hold.start_hlc))
    assert child.state.backlog_holds
    child.submit(lambda proposal: end_holds(proposal, (), list_bundle_holds(scope, {})[0].start_hlc))
    assert not child.state.backlog_holds


def test_a_parent_cannot_hold_the_events_of_its_child_or_date_a_hold_in_the_future(
    root: MemoryController, child: MemoryController
) -> None:
    own, foreign = (StreamId("region-a", writer.identity.origin, Lane.CONTROL) for writer in (child, root))
    hold = BacklogHold("region-a", 2**63, {own: range(1, 99)})

    child.submit(lambda proposal: start_holds(proposal, (hold, replace(hold, spans={foreign: range(1, 99)}))))

    (stored_hold,) = child.state.backlog_holds
    assert list(stored_hold.spans) == [foreign]
    assert stored_hold.start_hlc <= child.state.clock


def test_a_child_cannot_announce_holds(root: MemoryController, child: MemoryController) -> None:
    _, parent_end = connect_and_sync(child, root)
    parent_end.take(sync_pb2.Frame(backlog_holds={}))
    assert parent_end.closed is not None
    assert parent_end.closed.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR


def get_stream(number: int) -> StreamId:
    return StreamId(f"zone-{number}", Origin("global-control", "0"), Lane.CONTROL)


SPANS = st.builds(lambda first, count: range(first, first + count), st.integers(1, 30), st.integers(1, 5))
HOLDS = st.builds(
    BacklogHold, st.sampled_from("ab"), st.integers(0, 9), st.dictionaries(st.integers(0, 2).map(get_stream), SPANS)
)


@given(st.lists(HOLDS, min_size=20, max_size=30))
def test_adding_holds_releases_no_event_and_is_idempotent(new_holds: list[BacklogHold]) -> None:
    def list_events(holds: BacklogHolds) -> set[tuple[str, StreamId, int]]:
        return {(hold.link, stream, n) for hold in holds for stream, span in hold.spans.items() for n in span}

    holds: BacklogHolds = ()
    for new_hold in new_holds:
        holds = add_hold(holds, new_hold)
        assert add_hold(holds, new_hold) == holds
    assert list_events(holds) >= list_events(tuple(new_holds))
    assert len(holds) <= 2 * backlog_holds.MAX_HOLDS_PER_LINK


def test_a_joined_hold_is_as_new_as_its_newest_backlog() -> None:
    """Otherwise, an earlier lift or bundle would release that backlog."""
    holds: BacklogHolds = ()
    for number in range(1, backlog_holds.MAX_HOLDS_PER_LINK + 2):
        holds = add_hold(holds, BacklogHold("region-a", number, {get_stream(0): range(number, number + 1)}))
    assert len(holds) == backlog_holds.MAX_HOLDS_PER_LINK
    assert holds[-1].start_hlc == backlog_holds.MAX_HOLDS_PER_LINK + 1


def test_the_holds_of_a_link_fit_in_a_commit() -> None:
    holds: BacklogHolds = ()
    for first in range(0, 9_000, 1_500):
        spans = {get_stream(number): range(10**9, 10**9 + 5) for number in range(first, first + 1_500)}
        holds = add_hold(holds, BacklogHold("region-a", first, spans))
    assert sum(len(hold.spans) for hold in holds) > 1_900
    assert holds_to_message(holds).ByteSize() <= backlog_holds.MAX_BYTES_PER_LINK
