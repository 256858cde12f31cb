"""Tests the metric catalogue."""

import re

from controller.telemetry import catalogue
from souverix.node.telemetry import AGENT_METRICS, RELAY_METRICS


def test_no_metric_has_a_per_node_attribute() -> None:
    allowed = {
        "rpc.system.name", "rpc.method", "rpc.response.status_code", "error.type", "souverix.peer", "souverix.domain",
        "souverix.health.state",
        "souverix.backlog.kind", "souverix.connectivity.mode", "souverix.drift.state",
        "souverix.log.store.state", "souverix.certificate.subject", "souverix.reconciler",
        "souverix.rollout", "souverix.rollout.node.state", "souverix.attention.kind", "souverix.attention.severity",
        "souverix.receiver", "souverix.feed.ecosystem", "souverix.vulnerability.class", "souverix.replica",
    }  # fmt: skip
    assert {name for metric in catalogue.METRICS for name in metric.attributes} <= allowed


def test_scraped_and_collected_metrics_have_the_same_names() -> None:
    """Before you allow another unit, compare both routes with `.ci/release monitoring`."""
    for metric in (*catalogue.METRICS, *AGENT_METRICS, *RELAY_METRICS):
        assert re.fullmatch(r"s|By|\{\w+\}", metric.unit), metric.name
        # Exporters also disagree on names that already contain a suffix.
        assert not re.search(r"[._](seconds|bytes|total|ratio)", metric.name)


def test_names_are_unique_and_histograms_have_buckets() -> None:
    names = [metric.name for metric in catalogue.METRICS]
    assert len(set(names)) == len(names)
    for metric in catalogue.METRICS:
        assert (metric.kind == "histogram") == bool(metric.buckets)
        assert list(metric.buckets) == sorted(metric.buckets)
