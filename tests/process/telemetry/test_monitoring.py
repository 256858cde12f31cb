"""The alerting rules and the dashboard use metrics that controllers export."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from controller.telemetry.catalogue import METRICS
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.started import start
from tests.processes import free_port

MONITORING = Path(__file__).resolve().parents[3] / "deploy" / "monitoring"
RULES = MONITORING / "alerts.yaml"
DASHBOARD = MONITORING / "dashboard.json"

#: Names of metrics and labels in a query. Text in quotes is a value.
NAMES = re.compile(r'"[^"]*"|\b((?:souverix|rpc|process|error)_\w+)')


@pytest.fixture(scope="module")
def exported() -> set[str]:
    """The names of all series and labels, as the exporter shows them to Prometheus."""
    port = free_port()
    settings = TelemetrySettings(prometheus_address=f"127.0.0.1:{port}")
    telemetry = start(settings, "souverix-controller", {"souverix.controller": "c1"})
    for metric in METRICS:
        values = ("x",) * len(metric.attributes)
        if metric.kind == "gauge":
            telemetry.gauge(metric, lambda values=values: [(1.0, *values)])  # type: ignore[misc]
        else:
            telemetry.instrument(metric)(1.0, *values)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
        text = page.read().decode()
    telemetry.stop()
    samples = [s for family in text_string_to_metric_families(text) for s in family.samples]
    return {name for each in samples for name in (each.name, *each.labels)}


def _queries(part: Any) -> Iterator[str]:
    """Yields all queries in a document, however deep."""
    if isinstance(part, dict):
        for name, value in part.items():
            if name in ("expr", "query") and isinstance(value, str):
                yield value
            else:
                yield from _queries(value)
    elif isinstance(part, list):
        for each in part:
            yield from _queries(each)


@pytest.mark.parametrize("path", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_queries_name_only_what_controllers_export(path: Path, exported: set[str]) -> None:
    queries = list(_queries(yaml.safe_load(path.read_text())))
    named = {name for query in queries for name in NAMES.findall(query) if name}
    assert len(queries) > 10
    assert named - exported == set()


def test_the_panels_of_the_dashboard_do_not_overlap() -> None:
    places = [panel["gridPos"] for panel in json.loads(DASHBOARD.read_text())["panels"]]
    cells = [
        (x, y)
        for at in places
        for x in range(at["x"], at["x"] + at["w"])
        for y in range(at["y"], at["y"] + at["h"])
    ]
    assert len(set(cells)) == len(cells)
