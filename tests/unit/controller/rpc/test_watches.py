from __future__ import annotations

import asyncio
from collections.abc import Iterable
from unittest.mock import Mock

import grpc
import pytest

from controller.errors.exceptions import ServiceError, SlowWatcher
from controller.readmodel.changes import MAX_LAG_COMMITS, Changes
from controller.rpc.watches import ITEMS_PER_SLICE, Watch, WatchEvent, fully_applied_offset
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from souverix.v1 import node_pb2
from tests.federation_fixture import MemoryController, controller_below, root_controller

REQUEST = node_pb2.WatchNodesRequest()
LOG = b"this log"


class Specs:
    """Shows node specs of the root's domain by subject; the region "hidden" is not to be seen."""

    def __init__(self, controller: MemoryController) -> None:
        self._state = controller.state

    def items(self) -> Iterable[str]:
        return sorted(self._state.iter_subjects("global", "nodes"))

    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        return [key.subject for key in applied.keys if key.aspect == "node_spec"]

    def keys(self, item: str) -> Iterable[Key]:
        return [Key("global", item, NODE_SPEC)]

    def show(self, item: str) -> str | None:
        winner = self._state.winner(Key("global", item, NODE_SPEC))
        region = winner.body().region if winner is not None else "hidden"
        return None if region == "hidden" else region


def put(controller: MemoryController, changes: Changes, node: str, region: str) -> None:
    spec = node_pb2.NodeSpec(region=region)
    controller.submit(
        lambda p: p.write("global", f"nodes/{node}", NODE_SPEC, spec, principal="user:a")
    )
    assert controller.last_applied is not None
    changes.publish(controller.last_applied)


def watch(controller: MemoryController, changes: Changes, log: bytes = LOG) -> Watch[str]:
    return Watch(
        Mock(state=controller.state, changes=changes, log_nonce=log), Specs(controller), REQUEST
    )


async def collect(
    watched: Watch[str], token: str = "", age_s: float = 0.0
) -> list[WatchEvent[str]]:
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
    assert [(s.item, s.resource) for s in rest] == [
        ("nodes/b", "north"),
        ("", None),
        ("nodes/a", "south"),
    ]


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

    with pytest.raises(ServiceError) as caught:
        await collect(watch(root, changes, b"another log"), token)

    assert caught.value.code is grpc.StatusCode.OUT_OF_RANGE


async def test_slow_watcher_gets_a_token_before_it_is_dropped() -> None:
    root, changes = root_controller(), Changes()
    steps = watch(root, changes).events("", 60.0)
    await anext(steps)
    for number in range(MAX_LAG_COMMITS + 1):
        changes.publish(AppliedCommit(number))

    bookmark = await anext(steps)

    assert not bookmark.item
    assert bookmark.token
    with pytest.raises(SlowWatcher):
        await anext(steps)


def test_settled_offset_precedes_events_that_wait_for_a_key() -> None:
    root = root_controller()
    region = controller_below(root, "region-a-control", "region-a")
    zone = controller_below(region, "edge-a1-control", "edge-a1")
    zone.submit(
        lambda p: p.write("edge-a1", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec(), principal="user:a")
    )

    root.receive(zone.name, zone.commits[-1].runs[0])
    waits_at = root.commits[-1].offset
    root.declare("region-b", "global")

    assert fully_applied_offset(root.state) == waits_at
    root.receive_from(region)
    assert fully_applied_offset(root.state) == root.state.next_offset


@pytest.mark.parametrize("phase", ["initial", "following"])
async def test_watch_that_matches_nothing_yields_to_the_event_loop(phase: str) -> None:
    root, changes = root_controller(), Changes()
    view = Mock(wraps=Specs(root))
    task = asyncio.create_task(
        collect(
            Watch(Mock(state=root.state, changes=changes, log_nonce=LOG), view, REQUEST), age_s=1
        )
    )
    if phase == "following":
        await asyncio.sleep(0)
    for number in range(3 * ITEMS_PER_SLICE):
        put(root, changes, f"n{number}", "hidden")
    await asyncio.sleep(0)
    assert 0 < view.show.call_count <= ITEMS_PER_SLICE
    await task
    assert view.show.call_count == 3 * ITEMS_PER_SLICE
