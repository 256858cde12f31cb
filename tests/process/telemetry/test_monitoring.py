"""The alerting rules and the dashboard use metrics that controllers export."""

import json
import re
from pathlib import Path

import pytest
import yaml

from controller.telemetry.catalogue import METRICS
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start
from tests.support.monitoring import DASHBOARD, RULES, queries_in, record_all, scrape
from tests.support.processes.starter import free_port

#: Names of metrics and labels in a query. Text in quotes is a value.
NAMES = re.compile(r'"[^"]*"|\b((?:souverix|rpc|process|error)_\w+)')


@pytest.fixture(scope="module")
def exported_names() -> set[str]:
    """The names of all series and labels, as the exporter shows them to Prometheus."""
    port = free_port()
    settings = TelemetrySettings(prometheus_address=f"127.0.0.1:{port}")
    telemetry = start(settings, "souverix-controller", {"souverix.controller": "c1"})
    record_all(telemetry, METRICS)
    samples = scrape(port)
    telemetry.stop()
    return {name for sample in samples for name in (sample.name, *sample.labels)}


@pytest.mark.parametrize("path", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_queries_use_only_exported_metrics(path: Path, exported_names: set[str]) -> None:
    queries = list(queries_in(yaml.safe_load(path.read_text())))
    named = {name for query in queries for name in NAMES.findall(query) if name}
    assert len(queries) > 10
    assert named - exported_names == set()


def test_dashboard_panels_do_not_overlap() -> None:
    places = [panel["gridPos"] for panel in json.loads(DASHBOARD.read_text())["panels"]]
    cells = [
        (x, y) for at in places for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])
    ]
    assert len(set(cells)) == len(cells)
