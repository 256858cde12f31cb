"""Tests the limits that all sync sessions share, and that one child cannot exhaust them."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from controller.eventlog.recent_commits import RecentCommits
from controller.replica.replica import MAX_CONCURRENT_READS
from controller.sync.fork_repair import MAX_OPEN_SEARCHES
from controller.sync.scheduler import MAX_INGESTING_FRAMES, TICK_S
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.sync.link.transport import MAX_WAITING_FRAMES
from souverix.internal.v1 import sync_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild

pytestmark = pytest.mark.federation


@contextmanager
def stalled(target: object, method: str) -> Iterator[AsyncMock]:
    """Blocks calls to an asynchronous method until the block exits."""
    resumed, original = asyncio.Event(), getattr(target, method)

    async def call_when_resumed(*arguments: Any) -> Any:
        await resumed.wait()
        return await original(*arguments)

    with patch.object(target, method, AsyncMock(side_effect=call_when_resumed)) as mock:
        try:
            yield mock
        finally:
            resumed.set()


async def flood(parent: Controller, domain: str, frames: list[sync_pb2.Frame]) -> ScriptedChild:
    """Connects as the controller of `domain`, and sends `frames` in one packet."""
    child = ScriptedChild(parent, f"{domain}-control", domain)
    await child.begin()
    await child.send(packet={"frames": [frame.SerializeToString() for frame in frames]})
    await parent.idle()
    return child


def build_pruned_frame(domain: str) -> sync_pb2.Frame:
    """Returns a frame with one pruned event, which costs no flow-control credit."""
    stream = stream_to_message(StreamId(domain, Origin(f"{domain}-control", "1"), Lane.TELEMETRY))
    batch = {"stream": stream, "first_sequence": 1, "events": [b""], "signature": {"sequence": 1}}
    return sync_pb2.Frame(batches={"batches": [batch]})


async def test_children_share_the_journal_slots_and_return_them(tree: ControllerTree) -> None:
    root, domains = tree.add("global"), [f"zone{number}" for number in range(5)]
    for domain in domains:
        tree.add(domain, "global")
    await root.start()
    await root.idle()
    slots, children = root.links.scheduler.ingest_slots, []

    with stalled(root.replica.journal(), "submit") as submit:
        for domain in domains:
            frames = [build_pruned_frame(domain)] * MAX_INGESTING_FRAMES
            children.append(await flood(root, domain, frames))
            assert len(children) > 1 or not slots.locked()
        requests = [call.args[0].__name__ for call in submit.call_args_list]
        assert requests.count("receive") == MAX_INGESTING_FRAMES

        for child in children:
            child.call.cancel()
        await root.clock.advance(seconds=2)
        for _ in range(MAX_INGESTING_FRAMES):
            assert not slots.locked()
            await slots.acquire()


async def test_child_cannot_queue_unlimited_frames(childless: ControllerTree) -> None:
    root = childless["global"]
    with stalled(root.replica.journal(), "submit"):
        child = await flood(root, "zone", [build_pruned_frame("zone")] * 5000)
        assert "too many frames" in (await child.receive("goodbye")).message


async def test_child_cannot_flood_the_uplink_with_durability_waits(tree: ControllerTree) -> None:
    root, region = tree.add("global"), tree.add("region", "global")
    zone = tree.add("zone", "region")
    await tree.start()
    await zone.stop()
    uplink = region.links.parent
    assert uplink is not None
    wait = [sync_pb2.Frame(durability_wait={"active": active}) for active in (True, False)]

    child = await flood(region, "zone", wait * (MAX_WAITING_FRAMES // 2 + 1))
    assert uplink.closed is None

    await root.clock.advance(seconds=2 * TICK_S)
    assert not root.replica.durability.has_waiters
    await child.send(durability_wait={"active": True})
    await root.idle()
    assert root.replica.durability.has_waiters


async def test_concurrent_log_reads_are_limited(childless: ControllerTree) -> None:
    replica = childless["global"].replica
    with patch.object(RecentCommits, "since", return_value=None), stalled(replica.log, "read") as read:
        reads = [asyncio.create_task(replica.read_commits(0, 1)) for _ in range(3 * MAX_CONCURRENT_READS)]
        await childless["global"].idle()
        assert read.call_count == MAX_CONCURRENT_READS
        for task in reads[:MAX_CONCURRENT_READS]:
            task.cancel()
    assert all(await asyncio.gather(*reads[MAX_CONCURRENT_READS:]))


async def test_fork_searches_of_one_child_are_serialized_and_limited(pair: ControllerTree) -> None:
    root, uplink = pair["global"], pair["zone"].links.parent
    assert uplink is not None
    await root.clock.advance(seconds=30)
    stream = stream_to_message(StreamId("global", Origin("global-control", "1"), Lane.CONTROL))

    with stalled(root.replica, "read_commits") as read:
        for _ in range(MAX_CONCURRENT_READS):
            uplink.send(sync_pb2.Frame(show_batch={"after": {"stream": stream, "sequence": 1}}))
        await root.idle()
        assert read.call_count == 1
        assert not uplink.closed

        for _ in range(MAX_OPEN_SEARCHES):
            uplink.send(sync_pb2.Frame(show_batch={"after": {"stream": stream, "sequence": 1}}))
        await root.idle()
        assert "too many concurrent fork searches" in str(uplink.closed)
