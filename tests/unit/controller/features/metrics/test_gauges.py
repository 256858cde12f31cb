"""Tests the gauge metrics of a running replica."""

from datetime import timedelta
from pathlib import Path

import pytest

from controller.fleet.attention.signals import CertificateSignal
from controller.scheduling.steady_clock import utc_now
from controller.telemetry import catalogue
from tests.unit.controller.features.metrics.recorded_gauges import record_gauges
from tests.unit.controller.features.rollouts.rollout_steps import V2, add_nodes, report_update_success, start_rollout
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until


@pytest.fixture(autouse=True)
def _gauged_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.metrics.gauges.MAX_POLL_INTERVAL_S", 0.1)


async def test_rollout_node_counts_are_exported_until_the_rollout_ends(tmp_path: Path) -> None:
    async with serve_root(tmp_path / "root") as root, record_gauges(root, tmp_path) as telemetry:
        read = telemetry.gauges[catalogue.ROLLOUT_NODES.name]
        await add_nodes(root, "n1", "n2")
        await start_rollout(root, target=V2, max_unavailable=1)

        def shown() -> dict[str, float]:
            return {attributes[-1]: count for count, *attributes in read() if count}

        await until(lambda: shown() == {"updating": 1, "ready": 1}, "the first node")
        await report_update_success(root, "n1", "n2")
        await until(lambda: not list(read()), "the end")


async def test_earliest_certificate_expiry_is_exported_per_subject(tmp_path: Path) -> None:
    now = utc_now()

    def held(subject: str, hours: int) -> CertificateSignal:
        return CertificateSignal("a1", subject, now, now + timedelta(hours=hours), "")

    certificates = [held("nodes/n1", 20), held("nodes/n2", 3), held("controllers/a1-control", -1)]
    async with serve_root(tmp_path / "root") as root, record_gauges(root, tmp_path, certificates) as telemetry:
        read = telemetry.gauges[catalogue.CERTIFICATE_REMAINING.name]
        await until(lambda: list(read()), "a look")
    found = {bearer[0]: value for value, *bearer in read()}
    assert set(found) == {"nodes", "controllers"}
    assert 0 < 3 * 3600 - found["nodes"] < 60
    assert 0 < -3600 - found["controllers"] < 60


async def test_attention_items_and_receiver_lag_are_exported(tmp_path: Path) -> None:
    async with serve_root(tmp_path / "root") as root, record_gauges(root, tmp_path) as telemetry:
        items = telemetry.gauges[catalogue.ATTENTION_ITEMS.name]
        await until(lambda: list(items()) == [(1, "disk-full", "critical")])
        assert list(telemetry.gauges[catalogue.RECEIVER_DELAY.name]()) == [(12.5, "webhook/oncall")]
