"""Tests that an idle child costs its parent only heartbeats, and is still timed out promptly."""

import asyncio
import contextlib
import time
from unittest.mock import Mock, patch

import pytest

from controller.sync.scheduler import TICK_S, TICKS_PER_ITERATION
from federation.sync.link.heartbeats import MAX_MISSED_HEARTBEATS
from federation.sync.settings import HEARTBEAT_MS
from tests.unit.controller.linked_federation import ControllerTree

pytestmark = pytest.mark.federation

HEARTBEAT_S = HEARTBEAT_MS / 1000


async def test_busy_sibling_does_not_wake_an_idle_child(tree: ControllerTree) -> None:
    root, busy = tree.add("global"), tree.add("busy", "global")
    tree.add("idle", "global")
    await tree.start()
    await root.clock.advance(seconds=30)
    session = root.links.children["idle-control"].session

    with (
        patch.object(session, "on_commit", wraps=session.on_commit) as on_commit,
        patch.object(session, "on_log_read", wraps=session.on_log_read) as on_log_read,
        patch.object(session, "tick", wraps=session.tick) as tick,
    ):
        for number in range(4):
            await busy.create_node(f"n{number}", "busy")
            await root.clock.advance(seconds=HEARTBEAT_S)

    assert (on_commit.call_count, on_log_read.call_count, tick.call_count) == (0, 0, 4)
    assert session.is_in_sync


async def test_silent_child_times_out_within_a_tick_of_the_limit(pair: ControllerTree) -> None:
    root = pair["global"]
    await root.clock.advance(seconds=30)
    uplink, driver = pair["zone"].links.parent, root.links.children["zone-control"]
    assert uplink is not None
    assert driver.last_current_s is not None
    deadline_s = driver.last_current_s + MAX_MISSED_HEARTBEATS * HEARTBEAT_S + TICK_S

    with patch.object(uplink.session.transport, "put"):
        await root.clock.advance(seconds=deadline_s - time.monotonic())

    assert driver.closed is not None
    assert "timed out" in driver.closed.message


async def test_many_due_sessions_are_ticked_in_slices(pair: ControllerTree) -> None:
    root, has_ticked = pair["global"], asyncio.Event()
    start_tick = Mock(side_effect=has_ticked.set)
    with contextlib.ExitStack() as sessions:
        for _ in range(3 * TICKS_PER_ITERATION):
            session = Mock(next_tick_ms=0, start_tick=start_tick)
            sessions.enter_context(root.links.scheduler.schedule(session))

        await has_ticked.wait()
        assert start_tick.call_count <= TICKS_PER_ITERATION

        await root.clock.advance(seconds=TICK_S / 2)
        assert start_tick.call_count == 3 * TICKS_PER_ITERATION
