"""What is gauged of a running replica."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from controller.features.access.monitoring import CertificateExpiry
from controller.features.alerts.receivers import SupervisedExport
from controller.features.attention.conditions import Condition
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.probes.storage import DISK_FULL
from controller.features.metrics.gauges import Gauges
from controller.features.rollouts.gauges import rollout_gauges
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import HeldCertificate, Signals
from controller.replica.blobs import BlobStore
from controller.scheduling.steady_clock import utc_now
from controller.sync.links import Links
from controller.telemetry import catalogue
from tests.unit.controller.features.rollouts.rollout_steps import (
    V2,
    add_nodes,
    start,
    update,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import root_served
from tests.unit.controller.telemetry.recorded import RecordingTelemetry
from tools.lab.waiting import until

FULL_DISK = Condition(DISK_FULL, "global", "controllers/c1", Severity.CRITICAL, 1, "", "")


@contextlib.asynccontextmanager
async def gauging(
    root: Controller, directory: Path, certificates: Sequence[HeldCertificate] = ()
) -> AsyncIterator[RecordingTelemetry]:
    """Gauges a controller."""
    telemetry = root.replica.telemetry = RecordingTelemetry()
    links = Links()
    links.attach(root.replica, BlobStore(directory / "values"), Mock())
    attention = AttentionFeed(root.replica, list, Signals())
    attention.queue.put("disk", [FULL_DISK])
    attention.queue.refresh()
    webhook = Mock(waits_s=lambda: 12.5)
    webhook.name = "webhook/oncall"
    readers = [
        attention.gauges,
        CertificateExpiry(lambda: certificates).gauges,
        SupervisedExport(webhook, Mock()).gauges,
        lambda: rollout_gauges(root.replica.state),
    ]
    gauges = Gauges(root.replica, links, ["n1", "n2"], readers)
    looking = asyncio.create_task(gauges.run())
    yield telemetry
    looking.cancel()
    await asyncio.gather(looking, return_exceptions=True)


@pytest.fixture(autouse=True)
def _gauged_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.metrics.gauges.MAX_POLL_INTERVAL_S", 0.1)


async def test_the_nodes_of_a_running_rollout_are_gauged_until_it_ends(tmp_path: Path) -> None:
    async with root_served(tmp_path / "root") as root, gauging(root, tmp_path) as telemetry:
        read = telemetry.gauges[catalogue.ROLLOUT_NODES.name]
        await add_nodes(root, "n1", "n2")
        await start(root, target=V2, max_unavailable=1)

        def shown() -> dict[str, float]:
            return {attributes[-1]: count for count, *attributes in read() if count}

        await until(lambda: shown() == {"updating": 1, "ready": 1}, "the first node")
        await update(root, "n1", "n2")
        await until(lambda: not list(read()), "the end")


async def test_the_certificate_that_ends_first_is_gauged_by_whose_it_is(tmp_path: Path) -> None:
    now = utc_now()

    def held(subject: str, hours: int) -> HeldCertificate:
        return HeldCertificate("a1", subject, now, now + timedelta(hours=hours), "")

    certificates = [held("nodes/n1", 20), held("nodes/n2", 3), held("controllers/a1-control", -1)]
    async with (
        root_served(tmp_path / "root") as root,
        gauging(root, tmp_path, certificates) as telemetry,
    ):
        read = telemetry.gauges[catalogue.CERTIFICATE_REMAINING.name]
        await until(lambda: list(read()), "a look")
    found = {bearer[0]: value for value, *bearer in read()}
    assert set(found) == {"nodes", "controllers"}
    assert 0 < 3 * 3600 - found["nodes"] < 60
    assert 0 < -3600 - found["controllers"] < 60


async def test_attention_and_the_delay_of_receivers_are_gauged(tmp_path: Path) -> None:
    async with root_served(tmp_path / "root") as root, gauging(root, tmp_path) as telemetry:
        items = telemetry.gauges[catalogue.ATTENTION_ITEMS.name]
        await until(lambda: list(items()) == [(1, "disk-full", "critical")])
        assert list(telemetry.gauges[catalogue.RECEIVER_DELAY.name]()) == [(12.5, "webhook/oncall")]
