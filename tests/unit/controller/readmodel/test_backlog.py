"""Tests that the read model is throttled only while it has no backlog."""

import asyncio
from unittest.mock import patch

import pytest

from controller.readmodel import live_columns
from controller.scheduling.time_slices import BacklogSlicer, TimeSlicer
from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.readmodel.column_checks import Follower
from tests.unit.controller.readmodel.fleets import controller_with_domains
from tools.lab.waiting import until


async def test_backlog_gets_more_time_until_it_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_columns, "BACKLOG_NODES", 64)
    follower = Follower(controller_with_domains())

    async def count_pauses(node_count: int) -> tuple[int, int]:
        def write_nodes(proposal: Proposal) -> None:
            placement, existence = records_pb2.Placement(domain=ROOT, epoch=1), records_pb2.Existence(exists=True)
            for number in range(node_count):
                proposal.write(ROOT, f"nodes/n{number}", PLACEMENT, placement, principal="user:a")
                proposal.write(ROOT, f"nodes/n{number}", EXISTENCE, existence, principal="user:a")

        with patch.object(TimeSlicer, "pause") as long_pause, patch.object(BacklogSlicer, "pause") as short_pause:
            follower.controller.submit(write_nodes)
            follower.follow()
            await until(lambda: not follower.live.freshness().pending, "the refresh")
        return long_pause.call_count, short_pause.call_count

    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(follower.live.run())
        await until(lambda: follower.live.has_caught_up, "the initial load")
        assert await count_pauses(64) == (0, 64 // live_columns.BACKLOG_SLICE)
        assert await count_pauses(62) == (62 // live_columns.BACKGROUND_SLICE, 0)
        task.cancel()
