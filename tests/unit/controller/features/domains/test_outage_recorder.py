"""Tests that a new leader records the time without a leader, which reports show as unknown."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

from controller.eventlog.port import Leadership
from controller.features.domains.outage_recorder import MIN_OUTAGE_MS, OutageRecorder, outage_key
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.tasks import cancel_and_wait
from federation.events.aspects import LINK_STATE
from souverix.internal.v1 import facts_pb2
from souverix.v1 import availability_pb2, connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root, write_report

KEY = outage_key(ROOT, "global-control")
HOUR_MS = 3_600_000


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


async def begin_after(root: Controller, outage_ms: int) -> None:
    """A leadership begins so long after the last sign of life."""
    log, journal = root.replica.log, root.replica.journal()
    now_ms = wall_clock_ms()
    last_ms = now_ms - outage_ms
    await log.put_record(Leadership(journal.fencing_token), "sign-of-life", b"%d" % last_ms)
    # The recorder's clock stands still, so that a pause of this process does not add to the outage.
    with patch("controller.features.domains.outage_recorder.wall_clock_ms", return_value=now_ms):
        task = asyncio.create_task(OutageRecorder(root.replica).run(journal))
        while int(await log.get_record("sign-of-life")) == last_ms:  # noqa: ASYNC110 the log tells nobody
            await asyncio.sleep(0.01)
        await cancel_and_wait(task)


async def test_outage_is_recorded_but_failover_is_not(root: Controller) -> None:
    await begin_after(root, MIN_OUTAGE_MS - 1_000)
    assert KEY.read(root.replica.state) is None
    await begin_after(root, 2 * MIN_OUTAGE_MS)
    outage = KEY.require(root.replica.state)
    lasted_ms = outage.end_time.ToMilliseconds() - outage.start_time.ToMilliseconds()
    assert lasted_ms == 2 * MIN_OUTAGE_MS


async def test_node_availability_is_unknown_during_controller_outages(root: Controller) -> None:
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", domain=ROOT))
    live = connectivity_pb2.LinkState(
        mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE, since=timestamp(wall_clock_ms() - 10 * HOUR_MS)
    )
    await write_report(root, live, LINK_STATE)
    for hours in (3, 1):
        end_ms = wall_clock_ms() - hours * HOUR_MS
        outage = facts_pb2.ControllerOutage(start_time=timestamp(end_ms - HOUR_MS // 2), end_time=timestamp(end_ms))
        await root.replica.journal().submit(
            lambda p, outage=outage: p.write(*KEY, outage, principal="controller:x")  # type: ignore[misc]
        )
    request = availability_pb2.ReportAvailabilityRequest(start_time=timestamp(wall_clock_ms() - 5 * HOUR_MS))
    replies = [reply async for reply in root.stub.ReportAvailability(request)]
    (node,) = (reply.node for reply in replies if reply.HasField("node"))
    assert node.unknown.ToSeconds() == pytest.approx(3600, abs=60)
    assert node.up.ToSeconds() == pytest.approx(4 * 3600, abs=60)
