"""The gauges of a running controller, as a test reads them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from unittest.mock import Mock

from controller.content.blobs import BlobStore
from controller.features.access.monitoring import CertificateExpiry
from controller.features.alerts.receivers import SupervisedExport
from controller.features.attention.conditions import Condition
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.probes.storage import DISK_FULL
from controller.features.metrics.gauges import GaugeCollector
from controller.features.rollouts.gauges import RolloutGauges
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import CertificateSignal, Signals
from controller.sync.links import Links
from tests.unit.controller.harness import Controller
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

FULL_DISK = Condition(DISK_FULL, "global", "controllers/c1", Severity.CRITICAL, 1, "", "")


@contextlib.asynccontextmanager
async def record_gauges(
    root: Controller, directory: Path, certificates: Sequence[CertificateSignal] = ()
) -> AsyncIterator[RecordingTelemetry]:
    """Records a controller's gauges."""
    telemetry = root.replica.telemetry = RecordingTelemetry()
    links = Links()
    links.attach(root.replica, BlobStore(directory / "values"), Mock())
    attention = AttentionFeed(root.replica, list, Signals())
    attention.queue.put("disk", [FULL_DISK])
    attention.queue.refresh()
    webhook = Mock(delivery_delay_s=lambda: 12.5)
    webhook.name = "webhook/oncall"
    rollouts = RolloutGauges(root.replica)
    readers = [
        attention.gauges,
        CertificateExpiry(lambda: certificates).gauges,
        SupervisedExport(webhook, Mock()).gauges,
        rollouts.gauges,
    ]
    gauges = GaugeCollector(root.replica, links, ["n1", "n2"], readers)
    looking = asyncio.gather(rollouts.run(), gauges.run())
    yield telemetry
    looking.cancel()
    await asyncio.gather(looking, return_exceptions=True)
