"""Helpers for testing the shipped alerting rules and dashboard."""

import urllib.request
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from souverix.telemetry.port import Metric, Telemetry

MONITORING = Path(__file__).resolve().parents[2] / "deploy" / "monitoring"
RULES = MONITORING / "alerts.yaml"
DASHBOARD = MONITORING / "dashboard.json"


def record_all(telemetry: Telemetry, metrics: Iterable[Metric]) -> None:
    """Records one value of each metric."""
    for metric in metrics:
        values = ("x",) * len(metric.attributes)
        if metric.kind == "gauge":
            samples: list[tuple[float, *tuple[str, ...]]] = [(1.0, *values)]
            telemetry.gauge(metric, samples.copy)
        else:
            telemetry.instrument(metric)(1.0, *values)


def scrape(port: int) -> list[Sample]:
    """Returns the samples that a loopback port exposes."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
        families = text_string_to_metric_families(page.read().decode())
    return [sample for family in families for sample in family.samples]


def queries_in(part: Any) -> Iterator[str]:
    """Yields all queries in a document, however deep."""
    if isinstance(part, dict):
        for name, value in part.items():
            if name in ("expr", "query") and isinstance(value, str):
                yield value
            else:
                yield from queries_in(value)
    elif isinstance(part, list):
        for item in part:
            yield from queries_in(item)
