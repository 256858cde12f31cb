"""Tests that the sync service limits replay slots and releases slots, RPCs and tasks."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from controller.config.sections import SyncSection
from controller.sync.service import MAX_REPLAYS, MIN_REPLAY_EVENTS, RETRY_AFTER_MS, ReplayLimiter
from federation.state.applied import AppliedCommit
from souverix.internal.v1 import sync_pb2
from tests.unit.controller.linked_federation import ControllerTree, ScriptedChild
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

MANY = MIN_REPLAY_EVENTS + 1


def test_concurrent_replays_are_limited_and_other_children_retry_with_jitter() -> None:
    replaying: dict[str, ReplayLimiter] = {}
    for number in range(MAX_REPLAYS):
        assert ReplayLimiter(replaying).try_admit(f"c{number}", MANY) is None
    waits = {ReplayLimiter(replaying).try_admit("late", MANY) for _ in range(50)}
    assert len(waits) > 10
    assert all(w is not None and RETRY_AFTER_MS[0] <= w <= RETRY_AFTER_MS[1] for w in waits)
    assert ReplayLimiter(replaying).try_admit("late", MIN_REPLAY_EVENTS - 1) is None


def test_old_session_does_not_free_a_slot_taken_over_by_a_newer_one() -> None:
    replaying: dict[str, ReplayLimiter] = {}
    earlier, newer = ReplayLimiter(replaying), ReplayLimiter(replaying)
    for replay_limit in (earlier, newer):
        assert replay_limit.try_admit("c1", MANY) is None
    earlier.release("c1")
    assert list(replaying) == ["c1"]
    newer.release("c1")
    assert not replaying


async def test_slot_is_freed_when_the_child_catches_up_or_disconnects(tree: ControllerTree) -> None:
    root = tree.add("global")
    for number in range(MAX_REPLAYS + 2):
        tree.add(f"z{number}", "global")
    await root.start()

    def child(number: int) -> ScriptedChild:
        return ScriptedChild(root, f"z{number}-control", f"z{number}")

    children = [child(number) for number in range(MAX_REPLAYS)]
    for played in children:
        await played.begin(backlog_events=MANY)
    rejection = child(MAX_REPLAYS)
    await rejection.handshake(backlog_events=MANY)
    goodbye = await rejection.receive("goodbye")
    assert goodbye.reason == sync_pb2.GOODBYE_REASON_BUSY
    assert RETRY_AFTER_MS[0] <= goodbye.retry_after_ms <= RETRY_AFTER_MS[1]

    await children[0].send(heartbeat=sync_pb2.Heartbeat(level=True))
    await children[0].send(want_chunks=sync_pb2.WantChunks(digests=[f"sha256:{'0' * 64}"]))
    await children[0].receive("chunk")
    again = child(MAX_REPLAYS)
    await again.begin(backlog_events=MANY)

    children[1].call.cancel()
    await until(lambda: "z1-control" not in root.links.children, "the end of the second session")
    other = child(MAX_REPLAYS + 1)
    await other.begin(backlog_events=MANY)
    for played in (*children, again, other):
        played.call.cancel()


async def test_child_that_stops_reading_is_disconnected(childless: ControllerTree) -> None:
    root, zone = childless["global"], childless["zone"]
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin()
    held = root.links.children["zone-control"]
    chunk = sync_pb2.Frame(chunk=sync_pb2.Chunk(digest="d", data=b"x" * 250_000))
    assert session_tasks()
    while held.closed is None:
        held.send(chunk)
    assert "too slowly" in held.closed.message
    await until(lambda: not root.links.children, "the session's end")
    await until(lambda: not session_tasks(), "the end of its tasks")
    await zone.start()
    await until(zone.session_up, "the child's next session")
    await zone.create_policy("zone", "goes-on")
    await until(lambda: root.has_policy("zone", "goes-on"), "a write by the child's next session")
    child.call.cancel()


async def test_goodbye_is_delivered_and_the_rpc_ends(childless: ControllerTree) -> None:
    root = childless["global"]
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin()
    root.links.children["zone-control"].close(sync_pb2.GOODBYE_REASON_SHUTDOWN, "enough")
    assert (await child.receive("goodbye")).message == "enough"
    assert await child.ended()


async def test_child_goodbye_is_delivered_even_though_the_child_ends_the_rpc(tree: ControllerTree) -> None:
    tree.add("global")
    tree.add("zone", "global", sync=SyncSection(mode="manual"))
    await tree.start()
    root, zone = tree["global"], tree["zone"]
    for number in range(10):
        await zone.create_policy("zone", f"p-{number}")
        async for _ in zone.links.sync_now(DEADLINE_S):
            pass
        await until(lambda: not root.links.children, "the end of the session")
        assert root.has_policy("zone", f"p-{number}")
        assert root.links.peers()[0].last_error == "", "only a lost goodbye leaves an error"


def session_tasks() -> list[str]:
    """Returns the running session tasks in this process."""
    names = [getattr(task.get_coro(), "__qualname__", "") for task in asyncio.all_tasks()]
    return [name for name in names if name.startswith("SessionDriver.")]


def lasting_tasks() -> int:
    """Counts tasks, excluding the transient waits of the controller's background work."""
    waits = ("Queue.get", "Event.wait")
    coroutines = [task.get_coro() for task in asyncio.all_tasks()]
    return sum(getattr(coroutine, "__qualname__", "") not in waits for coroutine in coroutines)


async def test_two_hundred_interrupted_sessions_leak_nothing(
    childless: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = childless["global"], childless["zone"]

    async def cut(number: int) -> None:
        child = ScriptedChild(root, "zone-control", "zone")
        if number % 3:
            await child.compare()
        elif number % 2:
            await child.handshake()
        child.call.cancel()

    listen, listeners = root.replica.changes.listen, Counter[str]()

    @contextmanager
    def counted(listener: Callable[[AppliedCommit], None], **options: bool) -> Iterator[None]:
        listeners["begun"] += 1
        try:
            with listen(listener, **options):
                yield
        finally:
            listeners["ended"] += 1

    monkeypatch.setattr(root.replica.changes, "listen", counted)
    tasks = lasting_tasks()
    for batch in range(20):
        await asyncio.gather(*(cut(batch * 10 + n) for n in range(10)))
    await until(lambda: not root.links.children, "the end of all sessions")
    await until(lambda: listeners["begun"] == listeners["ended"], "no listener left")
    assert listeners["begun"]
    await until(lambda: lasting_tasks() <= tasks, "no task left")
    await zone.start()
    await until(zone.session_up, "a session as before")
