import asyncio
from collections.abc import Iterable
from unittest.mock import AsyncMock, Mock, patch

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from controller.errors.exceptions import ServiceError
from controller.readmodel.changes import MAX_LAG_COMMITS, Changes
from controller.rpc import missed_writes, watches
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.watch_backlog import Backlog, ItemGroup, Position
from controller.rpc.watches import BOOKMARK_INTERVAL_S, ITEMS_PER_SLICE, Watch, WatchEvent, fully_applied_offset
from federation.events.aspects import NODE_SPEC, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from souverix.v1 import node_pb2
from tests.support.clock import Clock
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.unit.federation.revoked_tree import CompromisedTree, held_by_old_key

REQUEST = node_pb2.WatchNodesRequest()
LOG = b"this log"


class Specs:
    """A view of the root domain's node specs by subject, which excludes the region "hidden"."""

    def __init__(self, controller: MemoryController) -> None:
        self._state = controller.state

    def items(self) -> Iterable[str]:
        return sorted(self._state.iter_subjects("global", "nodes"))

    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        return [key.subject for key in applied.keys if key.aspect == "node_spec"]

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        return missed.includes(Key("global", item, NODE_SPEC))

    def show(self, item: str) -> str | None:
        winner = self._state.winner(Key("global", item, NODE_SPEC))
        region = winner.body().region if winner is not None else "hidden"
        return None if region == "hidden" else region


def put(controller: MemoryController, changes: Changes, node: str, region: str) -> None:
    spec = node_pb2.NodeSpec(region=region)
    controller.submit(lambda p: p.write("global", f"nodes/{node}", NODE_SPEC, spec, principal="user:a"))
    assert controller.last_applied is not None
    changes.publish(controller.last_applied)


def mock_replica(controller: MemoryController, changes: Changes, log: bytes = LOG) -> Mock:
    """Returns a replica whose as-of times are log offsets."""
    replica = Mock(state=controller.state, changes=changes, log_nonce=log)
    replica.read_commits = AsyncMock(side_effect=lambda offset, _: controller.commits[offset:])
    replica.freshness.find_as_of_time = lambda offset: Timestamp(seconds=offset)
    return replica


def watch(controller: MemoryController, changes: Changes, log: bytes = LOG) -> Watch[str]:
    return Watch(mock_replica(controller, changes, log), Specs(controller), REQUEST)


async def collect(watched: Watch[str], token: str = "", age_s: float = 0.0) -> list[WatchEvent[str]]:
    return [step async for step in watched.events(token, age_s)]


async def test_stream_ends_at_its_maximum_age_and_resumes_without_duplicates() -> None:
    root, changes = root_controller(), Changes()
    put(root, changes, "a", "north")

    steps = await collect(watch(root, changes))
    again = await collect(watch(root, changes), steps[-1].token)

    assert [step.item for step in steps] == ["nodes/a", "", ""]
    assert [step.item for step in again] == ["", ""]


async def test_commit_during_the_initial_state_is_not_missed() -> None:
    root, changes = root_controller(), Changes()
    put(root, changes, "a", "north")
    put(root, changes, "b", "north")
    steps = watch(root, changes).events("", 60.0)

    first = await anext(steps)
    put(root, changes, "a", "south")
    rest = [await anext(steps) for _ in range(3)]
    await steps.aclose()

    assert first.resource == "north"
    assert [(s.item, s.resource) for s in rest] == [("nodes/b", "north"), ("", None), ("nodes/a", "south")]


async def test_item_that_several_queued_commits_changed_is_sent_once() -> None:
    root, changes = root_controller(), Changes()
    steps = watch(root, changes).events("", 60.0)
    await anext(steps)

    for node, region in (("a", "north"), ("a", "south"), ("b", "east")):
        put(root, changes, node, region)
    first, second = await anext(steps), await anext(steps)
    await steps.aclose()
    resumed = await collect(watch(root, changes), first.token)

    assert (first.resource, second.resource) == ("south", "east")
    assert "east" in [step.resource for step in resumed]


async def test_no_removal_is_sent_for_an_item_that_was_never_sent() -> None:
    root, changes = root_controller(), Changes()
    steps = watch(root, changes).events("", 60.0)
    await anext(steps)

    put(root, changes, "a", "hidden")
    put(root, changes, "b", "north")
    shown = await asyncio.wait_for(anext(steps), 60)
    put(root, changes, "b", "hidden")
    removed = await asyncio.wait_for(anext(steps), 60)
    await steps.aclose()

    assert (shown.item, shown.resource) == ("nodes/b", "north")
    assert (removed.item, removed.resource) == ("nodes/b", None)


async def test_resumed_watch_reports_a_hidden_item_as_removed_once() -> None:
    root, changes = root_controller(), Changes()
    put(root, changes, "a", "north")
    token = (await collect(watch(root, changes)))[-1].token
    put(root, changes, "a", "hidden")

    steps = await collect(watch(root, changes), token)

    assert [(s.item, s.resource) for s in steps[:-1]] == [("nodes/a", None), ("", None)]


async def test_token_of_another_log_is_out_of_range() -> None:
    root, changes = root_controller(), Changes()
    token = (await collect(watch(root, changes)))[-1].token

    with pytest.raises(ServiceError) as exc_info:
        await collect(watch(root, changes, b"another log"), token)

    assert exc_info.value.code is grpc.StatusCode.OUT_OF_RANGE


async def test_slow_watcher_gets_only_the_latest_state() -> None:
    root, changes = root_controller(), Changes()
    steps = watch(root, changes).events("", 60.0)
    await anext(steps)
    put(root, changes, "a", "north")
    assert root.last_applied is not None
    for _ in range(MAX_LAG_COMMITS):
        changes.publish(root.last_applied)
    put(root, changes, "a", "south")

    assert [step.resource async for step in steps if step.item] == ["south"]


async def test_bookmarks_of_a_watch_that_stays_behind_follow_its_oldest_unsent_change(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "ITEMS_PER_SLICE", 1)
    root, changes = root_controller(), Changes()
    steps = watch(root, changes).events("")
    await anext(steps)
    for node in "abc":
        put(root, changes, node, "north")

    for round_number, node in enumerate("abcabc"):
        assert (await anext(steps)).item == f"nodes/{node}"
        put(root, changes, node, f"region-{round_number}")
        await clock.advance(seconds=BOOKMARK_INTERVAL_S + 1)
        bookmark = await anext(steps)
        assert bookmark.as_of_time == Timestamp(seconds=root.state.next_offset - 3)
    await steps.aclose()

    assert sum(bool(step.item) for step in await collect(watch(root, changes), bookmark.token)) == 3


async def test_token_does_not_pass_a_commit_until_its_effects_are_computed() -> None:
    root, changes = root_controller(), Changes()
    replica = mock_replica(root, changes)
    replica.nodes.stale_offset = root.state.next_offset
    steps = Watch(replica, Specs(root), REQUEST, include_computed=True).events("")
    token = (await anext(steps)).token
    put(root, changes, "a", "hidden")

    assert (await anext(steps)).token == token
    replica.nodes.stale_offset = None
    assert (await anext(steps)).token != token
    await steps.aclose()


@pytest.mark.parametrize(("max_log_pages", "read_count"), [(2, 1), (0, 3)])
async def test_resume_reads_unchanged_items_only_after_a_long_gap(
    monkeypatch: pytest.MonkeyPatch, max_log_pages: int, read_count: int
) -> None:
    monkeypatch.setattr(missed_writes, "MAX_LOG_PAGES", max_log_pages)
    root, changes = root_controller(), Changes()
    for node in "abc":
        put(root, changes, node, "north")
    token = (await collect(watch(root, changes)))[-1].token
    put(root, changes, "b", "south")

    with patch.object(root.state.table, "peek", wraps=root.state.table.peek) as peek:
        steps = await collect(watch(root, changes), token)

    assert [step.item for step in steps if step.item] == ["nodes/b"]
    assert peek.call_count == read_count


async def test_token_expires_when_past_events_are_invalidated() -> None:
    root, changes = root_controller(), Changes()
    token = (await collect(watch(root, changes)))[-1].token
    root.state.validity.add_invalidation(STREAM_REVOKED, STREAM_REVOKED.message(controller="zone"))

    with pytest.raises(ServiceError, match="without a resume_token"):
        await collect(watch(root, changes), token)


async def test_key_change_expires_a_token_only_if_it_invalidates_events() -> None:
    tree, changes = CompromisedTree(), Changes()
    token = (await collect(watch(tree.region, changes)))[-1].token

    tree.zone.change_key(tree.region)
    tree.region.receive_from(tree.zone)
    assert await collect(watch(tree.region, changes), token)

    held_by_old_key(tree)
    with pytest.raises(ServiceError, match="without a resume_token"):
        await collect(watch(tree.region, changes), token)


def test_settled_offset_precedes_events_that_wait_for_a_key() -> None:
    root = root_controller()
    region = child_controller(root, "region-a-control", "region-a")
    zone = child_controller(region, "edge-a1-control", "edge-a1")
    zone.submit(lambda p: p.write("edge-a1", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(), principal="user:a"))

    root.receive(zone.name, zone.commits[-1].batches[0])
    waits_at = root.commits[-1].offset
    root.declare("region-b", "global")

    assert fully_applied_offset(root.state) == waits_at
    root.receive_from(region)
    assert fully_applied_offset(root.state) == root.state.next_offset


@pytest.mark.parametrize("phase", ["initial", "following"])
async def test_watch_that_matches_nothing_yields_to_the_event_loop(phase: str) -> None:
    root, changes = root_controller(), Changes()
    view = Mock(wraps=Specs(root))
    task = asyncio.create_task(collect(Watch(mock_replica(root, changes), view, REQUEST), age_s=1))
    if phase == "following":
        await asyncio.sleep(0)
    for number in range(3 * ITEMS_PER_SLICE):
        put(root, changes, f"n{number}", "hidden")
    await asyncio.sleep(0)
    assert 0 < view.show.call_count <= ITEMS_PER_SLICE
    await task
    assert view.show.call_count == 3 * ITEMS_PER_SLICE


def test_group_that_changes_while_it_is_sent_is_sent_once_more() -> None:
    backlog, group = Backlog(Position(1, 1)), ItemGroup("abc", iter)
    backlog.add([group])
    assert backlog.take(2) == ["a", "b"]

    for offset in (2, 3):
        backlog.head = Position(offset, offset)
        backlog.add([group, "d"])

    sent = [(backlog.find_position().resume_offset, backlog.take(2)) for _ in range(4)]
    assert sent == [(1, ["c", "a"]), (2, ["b", "c"]), (2, ["d"]), (3, [])]
    assert not backlog
