"""Tests the measurement of each peer's sync lag and pending events."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.features.domains import lag_recorder, point_history
from controller.features.domains.lag_recorder import LagRecorder
from controller.sync.peer_view import PeerView
from federation.sync.lag import SyncDebt
from federation.sync.phases import SyncPhase
from federation.sync.settings import PeerRole
from federation.writes.domains import full_autonomy
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import replicate_log, serve_zone
from tools.lab.waiting import until

PARENT = "global-control"


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_zone(tmp_path, full_autonomy()) as (controller, root):
        assert root.name == PARENT
        await replicate_log(root, controller)
        yield controller


@pytest.fixture
async def lags(zone: Controller, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LagRecorder]:
    monkeypatch.setattr(lag_recorder, "POLL_INTERVAL_S", 0.01)
    recorder = LagRecorder(zone.replica, lambda: zone.scripted.views)
    running = asyncio.create_task(recorder.run(zone.replica.journal()))
    yield recorder
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert recorder.latest == {}


def _behind_s(lags: LagRecorder) -> int | None:
    return lags.latest[PARENT].behind_s if PARENT in lags.latest else None


async def test_disconnected_controller_lags_and_synced_controller_does_not(zone: Controller, lags: LagRecorder) -> None:
    zone.scripted.up.add(PARENT)
    await until(lambda: _behind_s(lags) == 0)
    zone.scripted.up.clear()
    await until(lambda: _behind_s(lags))
    now = int(time.time()) // 60
    await until(lambda: any(sample.behind_s for sample in lags.history.read(PARENT, now, now + 2, 1)))


async def test_a_controller_that_has_not_connected_yet_is_not_measured_at_first(
    zone: Controller, lags: LagRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    await until((zone.replica.config.controller.data_dir / "lag").exists, "a measurement")
    assert lags.latest == {}
    monkeypatch.setattr(lag_recorder, "CONNECT_GRACE_S", 0.0)
    await until(lambda: PARENT in lags.latest)


async def test_pending_events_for_a_peer_are_counted(zone: Controller, lags: LagRecorder) -> None:
    zone.scripted.up.add(PARENT)
    await until(lambda: PARENT in lags.latest)
    assert lags.latest[PARENT].waiting_events is None
    debt = SyncDebt(90_000, 120, {"message": 120}, 0.0, None)
    zone.scripted.views.append(
        PeerView(PARENT, "", PeerRole.PARENT, SyncPhase.SYNCING, "", None, debt, 0, "", None, None)
    )
    await until(lambda: lags.latest[PARENT][1:] == (90, 120))


async def test_full_disk_is_reported_and_measurement_continues(
    zone: Controller, lags: LagRecorder, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(point_history, "disk_unwritable_reason", lambda _: "the disk is full")
    await until(lambda: "failed to store the replication lag" in caplog.text)
    zone.scripted.up.add(PARENT)
    await until(lambda: PARENT in lags.latest)
