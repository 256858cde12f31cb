"""Telemetry configuration and validation."""

import pytest

from souverix.settings.declaration import from_table
from souverix.telemetry.settings import TelemetrySettings


def test_telemetry_is_disabled_by_default() -> None:
    assert not TelemetrySettings().is_on
    assert from_table(TelemetrySettings, {}) == TelemetrySettings()


def test_configuration_table_is_parsed() -> None:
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
def test_invalid_setting_is_reported(table: dict[str, object]) -> None:
    [setting] = table
    with pytest.raises(ValueError, match=rf"^{setting}.* must be "):
        from_table(TelemetrySettings, table)


def test_remote_endpoint_requires_tls() -> None:
    table = {"endpoint": "https://collector.example:4317"}
    assert from_table(TelemetrySettings, table).endpoint == table["endpoint"]


def test_remote_scraping_requires_allowed_networks() -> None:
    table = {"prometheus_address": "0.0.0.0:9464", "prometheus_allowed_networks": ["10.0.0.0/8"]}
    assert from_table(TelemetrySettings, table).is_on
