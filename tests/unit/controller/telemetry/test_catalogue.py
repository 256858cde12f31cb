"""The metrics there are."""

from __future__ import annotations

from controller.telemetry import catalogue


def test_no_metric_is_told_apart_by_node() -> None:
    allowed = {
        "rpc.system.name", "rpc.method", "rpc.response.status_code", "error.type", "souverix.peer", "souverix.domain",
        "souverix.backlog.kind", "souverix.connectivity.mode", "souverix.drift.state",
        "souverix.log.store.state", "souverix.certificate.bearer", "souverix.reconciler",
        "souverix.rollout", "souverix.rollout.node.state", "souverix.attention.kind", "souverix.attention.severity",
        "souverix.receiver", "souverix.feed.ecosystem", "souverix.vulnerability.class",
    }  # fmt: skip
    assert {name for metric in catalogue.METRICS for name in metric.attributes} <= allowed


def test_names_are_unique_and_histograms_have_buckets() -> None:
    names = [metric.name for metric in catalogue.METRICS]
    assert len(set(names)) == len(names)
    for metric in catalogue.METRICS:
        assert (metric.kind == "histogram") == bool(metric.buckets)
        assert list(metric.buckets) == sorted(metric.buckets)
