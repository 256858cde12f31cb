"""Settings of telemetry, and their rules."""

from __future__ import annotations

import pytest

from souverix.settings.declaration import from_table
from souverix.telemetry.settings import TelemetrySettings


def test_by_default_nothing_is_told() -> None:
    assert not TelemetrySettings().is_on
    assert from_table(TelemetrySettings, {}) == TelemetrySettings()


def test_a_table_is_read() -> None:
    settings = from_table(
        TelemetrySettings,
        {
            "endpoint": "http://127.0.0.1:4317",
            "protocol": "http/protobuf",
            "sampling_ratio": 0,
            "resource_attributes": ["deployment.environment.name=lab"],
        },
    )
    assert settings.is_on
    assert settings.sampling_ratio == 0
    assert settings.resource_attributes == ("deployment.environment.name=lab",)


@pytest.mark.parametrize(
    "table",
    [
        {"endpoint": 1},
        {"endpoint": "127.0.0.1:4317"},
        {"endpoint": "http://10.0.0.1:4317"},
        {"endpoint": "http://127.0.0.1"},
        {"protocol": "thrift"},
        {"sampling_ratio": 1.5},
        {"sampling_ratio": True},
        {"prometheus_address": "9464"},
        {"prometheus_address": "0.0.0.0:9464"},
        {"prometheus_allowed_networks": ["prometheus.example"]},
        {"prometheus_allowed_networks": ["10.0.0.1/8"]},
        {"interval_s": 0},
        {"resource_attributes": "a=b"},
        {"resource_attributes": ["a"]},
        {"resource_attributes": ["a=b"] * 65},
    ],
    ids=str,
)
def test_what_is_wrong_is_named(table: dict[str, object]) -> None:
    [setting] = table
    with pytest.raises(ValueError, match=rf"^{setting}.* must be "):
        from_table(TelemetrySettings, table)


def test_beyond_this_host_only_tls_is_spoken() -> None:
    table = {"endpoint": "https://collector.example:4317"}
    assert from_table(TelemetrySettings, table).endpoint == table["endpoint"]


def test_metrics_leave_this_host_only_for_the_networks_that_are_named() -> None:
    table = {"prometheus_address": "0.0.0.0:9464", "prometheus_allowed_networks": ["10.0.0.0/8"]}
    assert from_table(TelemetrySettings, table).is_on
