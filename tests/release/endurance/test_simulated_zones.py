"""The growth benchmark's simulated zones are compatible with the current sync protocol."""

from __future__ import annotations

from tools.benchmarks.growth import storm


def test_simulated_zones_reconnect_deliver_reports_and_receive_a_policy() -> None:
    figures = dict(storm.measure(zones=3, duration_s=0.1))

    assert figures["storm_zones_reached"] == 3
