"""Tests how an idle leader and a former leader keep track of the event log."""

import asyncio
from unittest.mock import AsyncMock, Mock

from controller.eventlog.port import EMPTY_HASH, Head
from controller.readmodel.changes import Changes
from controller.replica.log_freshness import POLL_INTERVAL_S, STALE_AFTER_S, LogFreshness
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.tasks import cancel_and_wait
from tests.support.clock import Clock


async def test_idle_leader_with_a_long_lease_is_not_stale_after_stepping_down(clock: Clock) -> None:
    read_head, is_leader = AsyncMock(return_value=Head(0, EMPTY_HASH, b"")), Mock(return_value=True)
    freshness = LogFreshness(read_head, Mock(next_offset=0), Changes(), is_leader)
    freshness.on_leadership_started(Mock(age_s=2 * STALE_AFTER_S))
    await clock.advance(seconds=until_next_poll_s())
    task = asyncio.create_task(freshness.run())
    try:
        await clock.advance(seconds=STALE_AFTER_S - POLL_INTERVAL_S / 4)
        assert read_head.await_count == 1

        is_leader.return_value = False
        freshness.on_leadership_ended()
        await clock.advance(seconds=POLL_INTERVAL_S / 2)

        assert not freshness.is_stale
    finally:
        await cancel_and_wait(task)
