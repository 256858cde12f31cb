"""Metrics, alerting rules and the dashboard work both by direct scraping and through an OpenTelemetry Collector."""

import json
import re
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from controller.telemetry.catalogue import METRICS
from souverix.node.telemetry import AGENT_METRICS, RELAY_METRICS
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start
from tests.conftest import find_program
from tests.process.ctl import Ctl
from tests.support.monitoring import DASHBOARD, MONITORING, RULES, queries_in, record_all, scrape
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, eventually

pytestmark = pytest.mark.timeout(300)

ROOT = "global"


class Collector(NamedTuple):
    endpoint: str
    scrape_port: int


@pytest.fixture
def collector(tmp_path: Path, start_process: ProcessStarter) -> Collector:
    """Runs the shipped configuration, with free ports and a short expiration."""
    otlp_port, scrape_port, path = free_port(), free_port(), tmp_path / "collector.yaml"
    config = (MONITORING / "collector.yaml").read_text().replace(": 1m", ": 5s")
    path.write_text(config.replace(":4317", f":{otlp_port}").replace(":8889", f":{scrape_port}"))
    start_process("otelcol", [find_program("otelcol"), f"--config={path}"]).wait_for_port(otlp_port)
    return Collector(f"http://127.0.0.1:{otlp_port}", scrape_port)


class Prometheus:
    """Scrapes loopback ports, and evaluates the shipped rules with short pending periods."""

    def __init__(self, start_process: ProcessStarter, directory: Path, ports: list[int]) -> None:
        directory.mkdir()
        (directory / "rules").write_text(re.sub(r"for: [12]m", "for: 2s", RULES.read_text()))
        targets = [{"targets": [f"127.0.0.1:{port}" for port in ports]}]
        config = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": ["rules"],
            "scrape_configs": [{"job_name": "a", "honor_labels": True, "static_configs": targets}],
        }
        (directory / "config").write_text(json.dumps(config))
        self._address = f"127.0.0.1:{free_port()}"
        flags = ["--config.file=config", "--storage.tsdb.path=data", f"--web.listen-address={self._address}"]
        process = start_process("prometheus", [find_program("prometheus"), *flags], cwd=directory)
        process.wait_for_log("Server is ready")

    def query(self, query: str) -> list[dict[str, str]]:
        """Returns the labels of each resulting series."""
        url = f"http://{self._address}/api/v1/query"
        reply = httpx.get(url, params={"query": query}, timeout=DEADLINE_S, trust_env=False)
        return [entry["metric"] for entry in reply.raise_for_status().json()["data"]["result"]]


def _series(port: int) -> set[tuple[str, ...]]:
    """Returns each metric's name and label names, without the labels that identify the sender."""
    return {
        (sample.name, *sorted(n for n in sample.labels if not re.match("job|instance|otel_scope_", n)))
        for sample in scrape(port)
        if sample.name != "target_info"
    }


def test_names_labels_and_dashboard_are_the_same_on_both_routes(
    collector: Collector, tmp_path: Path, start_process: ProcessStarter, request: pytest.FixtureRequest
) -> None:
    port = free_port()
    settings = TelemetrySettings(collector.endpoint, prometheus_address=f"127.0.0.1:{port}", interval_s=1)
    telemetry = start(settings, "souverix-controller", {"service.instance.id": "c1/r1"})
    request.addfinalizer(telemetry.stop)
    record_all(telemetry, (*METRICS, *AGENT_METRICS, *RELAY_METRICS))
    servers = [Prometheus(start_process, tmp_path / str(p), [p]) for p in (port, collector.scrape_port)]
    dashboard = re.sub(r"\$(domain|instance)", ".+", DASHBOARD.read_text())
    panels = list(queries_in(json.loads(dashboard.replace("$__rate_interval", "1m"))["panels"]))
    variables = re.findall(r"label_values\((\w+), (\w+)\)", dashboard)
    assert panels
    assert variables

    @eventually
    def _() -> None:
        assert _series(collector.scrape_port) == _series(port)
        for server in servers:
            for query in (*panels, *(f'{name}{{{label}!=""}}' for name, label in variables)):
                assert server.query(query), query


def test_alerts_for_dead_replicas_fire_and_clear_on_both_routes(
    collector: Collector, tmp_path: Path, start_process: ProcessStarter, etcd_binary: Path
) -> None:
    ports = [free_port(), free_port()]
    servers = [
        Prometheus(start_process, tmp_path / "direct", ports),
        Prometheus(start_process, tmp_path / "collected", [collector.scrape_port]),
    ]

    def expect(reporting_replicas: int, *alerts: str) -> None:
        @eventually
        def _() -> None:
            for server in servers:
                assert len(server.query("souverix:replica:info")) == reporting_replicas
                firing = server.query('ALERTS{alertstate="firing", souverix_controller="global-control"}')
                assert {alert["alertname"] for alert in firing} == set(alerts)

    with LocalFederation(tmp_path / "lab", [DomainPlan(ROOT, replicas=2)], lease_ttl_s=300) as federation:
        federation.configure(ROOT, f'[telemetry]\nendpoint = "{collector.endpoint}"\ninterval_s = 1')
        federation.start_etcd(ROOT)

        def start_replica(replica: int) -> None:
            address = f"127.0.0.1:{ports[replica - 1]}"
            federation.configure(ROOT, f'telemetry.prometheus_address = "{address}"')
            federation.start_controller(ROOT, replica)
            federation.wait_for_authority(ROOT, replica=replica)

        start_replica(1)
        start_replica(2)
        expect(2)
        federation.processes[f"{ROOT}/r2"].stop()
        expect(1, "SouverixReplicaDown")
        Ctl.at(federation, ROOT)("delete", "replica", "r2")
        expect(1)
        federation.processes[f"{ROOT}/r1"].kill()
        expect(0, "SouverixControllerDown")
        # The killed process's lease is still valid.
        start_replica(1)
        expect(1, "SouverixNoLeader")
