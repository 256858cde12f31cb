"""Tests both forms of the handshake: a child with few streams compares in its hello, and any other child afterwards."""

import pytest

from federation.sync.comparison import MAX_HELLO_POSITIONS
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import (
    SessionEnd,
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
    write_node,
)

DOMAIN = "region-a"


@pytest.fixture(params=[True, False], ids=["few streams", "many streams"])
def has_few_streams(request: pytest.FixtureRequest, root: MemoryController, region: MemoryController) -> bool:
    """Brings the region in sync, with or without more streams than fit into a hello."""
    connect_and_sync(region, root)
    region.write_policy(DOMAIN, "shared")
    if not request.param:
        for number in range(MAX_HELLO_POSITIONS):
            region.declare(f"z{number}", DOMAIN, MemoryController(f"z{number}-control", f"z{number}", root.root_signer))
    connect_and_sync(region, root)
    return bool(request.param)


def run_round_trip(child_end: SessionEnd, parent_end: SessionEnd) -> None:
    for sender, receiver in ((child_end, parent_end), (parent_end, child_end)):
        while sender.outgoing:
            receiver.take(sync_pb2.Frame.FromString(sender.outgoing.popleft()))


def test_first_event_needs_one_round_trip_with_few_streams_and_otherwise_two(
    root: MemoryController, region: MemoryController, *, has_few_streams: bool
) -> None:
    root.write_policy(ROOT, "down")
    region.write_policy(DOMAIN, "up")
    child_end, parent_end = open_session(region, root)

    run_round_trip(child_end, parent_end)
    if not has_few_streams:
        assert (child_end.live, parent_end.live) == (0, 0)
        run_round_trip(child_end, parent_end)

    assert policy_versions(region, ROOT) == {"down"}
    assert child_end.batches_sent()


def test_opening_frames_are_sent_once_and_in_order(
    root: MemoryController, region: MemoryController, *, has_few_streams: bool
) -> None:
    opening = ["hello", "have_digests", "have_positions"]
    child_end, parent_end = connect_and_sync(region, root)
    assert parent_end.kinds_sent()[:3] == opening
    assert [kind for kind in child_end.kinds_sent() if kind in opening] == (["hello"] if has_few_streams else opening)
    assert child_end.batches_sent() == parent_end.batches_sent() == []


def test_position_frames_omit_the_domains_that_are_in_sync(
    root: MemoryController, region: MemoryController, *, has_few_streams: bool
) -> None:
    write_node(root, ROOT)
    child_end, parent_end = connect_and_sync(region, root)
    for side in [parent_end] if has_few_streams else [parent_end, child_end]:
        [positions] = [frame.have_positions for frame in side.sent if frame.HasField("have_positions")]
        assert {position.stream.domain for position in positions.positions} == {ROOT}


@pytest.mark.usefixtures("has_few_streams")
def test_events_written_after_the_hello_are_exchanged(root: MemoryController, region: MemoryController) -> None:
    child_end, parent_end = open_session(region, root)
    root.write_policy(ROOT, "down")
    region.write_policy(DOMAIN, "up")
    write_node(region, DOMAIN)

    exchange_frames(child_end, parent_end)

    assert (policy_versions(region, ROOT), policy_versions(root, DOMAIN)) == ({"down"}, {"up"})
    assert child_end.session.is_in_sync
    assert parent_end.session.is_in_sync


@pytest.mark.usefixtures("has_few_streams")
@pytest.mark.parametrize("is_forked", [False, True], ids=["rolled back", "forked"])
@pytest.mark.parametrize("is_child", [True, False], ids=["child", "parent"])
def test_restored_controller_detects_its_loss_before_it_sends_events(
    root: MemoryController, region: MemoryController, *, is_child: bool, is_forked: bool
) -> None:
    restored = region if is_child else root
    backup = restored.state.next_offset
    restored.write_policy(restored.identity.domain, "lost")
    connect_and_sync(region, root)
    restored.set_back(backup)
    if is_forked:
        restored.write_policy(restored.identity.domain, "after the restore")

    child_end, parent_end = connect_and_sync(region, root)

    restored_end = child_end if is_child else parent_end
    assert restored_end.comparison is not None
    assert restored_end.comparison.lost_incarnation == "1"
    assert (restored_end.live, restored_end.batches_sent()) == (0, [])


def test_rejected_hello_reveals_nothing_and_acknowledges_nothing(root: MemoryController) -> None:
    region = child_controller(root, "region-a-control", DOMAIN)
    child_end, parent_end = open_session(region, root, parent_settings={"peers": {}})
    assert child_end.sent[0].hello.positions.positions

    exchange_frames(child_end, parent_end)

    assert parent_end.kinds_sent() == ["goodbye"]
    assert not parent_end.session.acked
    assert child_end.closed is not None
    assert child_end.closed.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER


def test_hello_with_positions_but_no_digests_is_a_protocol_error(
    root: MemoryController, region: MemoryController
) -> None:
    child_end, parent_end = open_session(region, root)
    [frame] = child_end.sent
    frame.hello.ClearField("digests")

    parent_end.take(frame)

    assert parent_end.closed is not None
    assert (parent_end.closed.reason, parent_end.live) == (sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR, 0)
