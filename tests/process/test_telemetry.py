"""Telemetry from real processes: end-to-end command traces, including across partitions, and metrics over OTLP and
Prometheus.
"""

import json
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from controller.telemetry import catalogue
from souverix.node import telemetry as agent_telemetry
from tests.process.ctl import Ctl
from tests.process.otlp_receiver import OtlpReceiver, SeenSpan
from tests.support.processes.starter import free_port
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, ZONE, NODE = "region-a", "edge-zone-a1", "n1"


@dataclass
class TelemetryHarness:
    """A region, a zone behind a proxied link, a node in the zone, and their telemetry receiver."""

    federation: LocalFederation
    link: LinkProxy
    receiver: OtlpReceiver
    prometheus_port: int

    def ctl(self, *arguments: str) -> tuple[str, str]:
        """Runs the command line against the region in a new trace: its output, and the trace's id."""
        done = Ctl.at(self.federation, ROOT)(*arguments, "--traceparent", "new", "-o", "json")
        (line,) = [other_line for other_line in done.err.splitlines() if other_line.startswith("trace ")]
        return done.out, line.removeprefix("trace ")

    def wait_for_spans(self, trace_id: str, names: set[str]) -> list[SeenSpan]:
        """Waits for the given spans, and returns all spans of the trace."""

        def missing() -> set[str]:
            return names - {span.name for span in self.receiver.spans(trace_id)}

        wait_until(lambda: not missing(), f"spans {names} of trace {trace_id}")
        return self.receiver.spans(trace_id)


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TelemetryHarness]:
    plans = [DomainPlan(ROOT, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
    federation = LocalFederation(tmp_path_factory.mktemp("federation"), plans)
    port = free_port()
    with OtlpReceiver() as receiver, LinkProxy(federation.address(ROOT)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation:
            for domain in (ROOT, ZONE):
                page = f'prometheus_address = "127.0.0.1:{port}"\n' if domain == ZONE else ""
                federation.configure(
                    domain, f'[telemetry]\nendpoint = "http://{receiver.address}"\ninterval_s = 0.5\n{page}'
                )
            federation.start_all()
            federation.start_agent(ZONE, NODE, *_agent_options(federation, receiver))
            harness = TelemetryHarness(federation, link, receiver, port)
            wait_until(lambda: NODE in _nodes(harness), f"{NODE} known to {ROOT}")
            yield harness


def _agent_options(federation: LocalFederation, receiver: OtlpReceiver) -> list[str]:
    path = federation.directory / "agent.toml"
    path.write_text("[telemetry]\ninterval_s = 0.5\n")
    return ["--config", str(path), "--otlp-endpoint", f"http://{receiver.address}"]


def _nodes(harness: TelemetryHarness) -> set[str]:
    nodes = json.loads(harness.ctl("get", "nodes", "--domain", ZONE, "--filter", "mode = LIVE")[0]).get("nodes", [])
    return {node["id"] for node in nodes}


def _below(spans: list[SeenSpan], name: str) -> Callable[[str], bool]:
    """Returns whether this span has a descendant with the given name."""
    by_id = {span.span_id: span for span in spans}

    def holds(upper: str) -> bool:
        at = next(span for span in spans if span.name == name)
        while at.parent_id in by_id:
            at = by_id[at.parent_id]
            if at.name == upper:
                return True
        return False

    return holds


ISSUE = "souverix.v1.CommandService/IssueCommand"
WAY = {ISSUE, "write.commit", "write.decide", "log.append"}
WAY_BACK = {"command.send", "command.run", "command.answer", "command.outcome"}


def test_command_has_a_single_trace_from_cli_to_node_and_back(harness: TelemetryHarness) -> None:
    run = "souverixctl command ping"
    endpoint = f"http://{harness.receiver.address}"
    _, trace_id = harness.ctl("command", "ping", NODE, "--wait", "--otlp-endpoint", endpoint)
    spans = harness.wait_for_spans(trace_id, {run} | WAY | WAY_BACK)
    services = {(span.name, span.service, span.instance) for span in spans}
    assert (ISSUE, "souverix-controller", f"{ROOT}-control/r1") in services
    assert ("command.send", "souverix-controller", f"{ZONE}-control/r1") in services
    assert ("command.run", "souverix-node", NODE) in services
    assert ("command.answer", "souverix-controller", f"{ZONE}-control/r1") in services
    assert ("command.outcome", "souverix-controller", f"{ROOT}-control/r1") in services
    assert _below(spans, "command.answer")("command.run")
    assert _below(spans, "command.run")("command.send")
    assert _below(spans, "command.send")(ISSUE)
    assert _below(spans, ISSUE)(run)
    assert [span.parent_id for span in spans if span.service == "souverixctl"] == [""]


def test_command_issued_during_a_partition_has_a_single_trace(harness: TelemetryHarness) -> None:
    harness.link.cut()
    issued, trace_id = harness.ctl("command", "ping", NODE, "--ttl", "10m")
    harness.wait_for_spans(trace_id, WAY)
    assert not {span.name for span in harness.receiver.spans(trace_id)} & WAY_BACK
    harness.link.heal()
    spans = harness.wait_for_spans(trace_id, WAY_BACK)
    assert _below(spans, "command.answer")(ISSUE)
    command_id = json.loads(issued)["command"]["id"]
    way_back = [span for span in spans if span.name in WAY_BACK]
    assert {span.attributes["souverix.command.id"] for span in way_back} == {command_id}
    # A command is sent again if its answer is late. But it runs once, and has one outcome.
    names = [span.name for span in way_back]
    assert (names.count("command.run"), names.count("command.outcome")) == (1, 1)


def test_forwarded_write_has_a_single_trace(harness: TelemetryHarness) -> None:
    def attempt() -> str:
        name = f"t{time.monotonic_ns()}"
        return harness.ctl("create", "policy", f"{ZONE}/{name}", "--policy-version", "v1")[1]

    spans = harness.wait_for_spans(attempt(), {"write.forward", "sync.forward", "log.append"})
    (served,) = [span for span in spans if span.name == "sync.forward"]
    assert served.instance == f"{ZONE}-control/r1"
    assert _below(spans, "sync.forward")("write.forward")


def test_sync_session_traces_its_phases_and_received_data(harness: TelemetryHarness) -> None:
    def reported_names() -> set[str]:
        return {span.name for span in harness.receiver.spans()}

    wait_until(
        lambda: {"sync.handshake", "sync.comparing", "sync.ingest"} <= reported_names(), "spans of a sync session"
    )


def test_log_lines_include_the_trace_id(harness: TelemetryHarness) -> None:
    log = Path(harness.federation.processes[f"agent/{NODE}"].log_path)
    _, trace_id = harness.ctl("command", "refresh-inventory", NODE, "--wait")
    harness.wait_for_spans(trace_id, {"command.run"})
    lines = [line for line in log.read_text().splitlines() if f"trace_id={trace_id}" in line]
    assert lines
    assert all("span_id=" in line for line in lines)


def test_metrics_reach_the_receiver(harness: TelemetryHarness) -> None:
    # Nobody is rejected here, nothing fails, and there are no other receivers. There are no backups, no feeds, and no
    # periodic or manual links.
    absent = {
        catalogue.ATTENTION_ITEMS.name,
        catalogue.BACKUP_AGE.name,
        catalogue.FEED_AGE.name,
        catalogue.VULNERABILITIES.name,
        catalogue.VULNERABILITY_UNKNOWN_NODES.name,
        catalogue.RECEIVER_DELAY.name,
        catalogue.RPC_REJECTIONS.name,
        catalogue.SYNC_AIR_GAPPED.name,
        catalogue.SYNC_NEXT.name,
        catalogue.RECONCILE_ERRORS.name,
    }
    harness.ctl("create", "policy", f"{ROOT}/gateway", "--config", "app:port=1", "--wave", "10%")
    expected = {metric.name for metric in catalogue.METRICS} - absent
    wait_until(lambda: expected <= harness.receiver.metrics("souverix-controller"), f"all of {sorted(expected)}")
    of_agent = {metric.name for metric in agent_telemetry.AGENT_METRICS}
    wait_until(lambda: of_agent <= harness.receiver.metrics("souverix-node"), "metrics of the agent")


def test_prometheus_can_scrape(harness: TelemetryHarness) -> None:
    def samples() -> dict[str, list[tuple[dict[str, str], float]]]:
        url = f"http://127.0.0.1:{harness.prometheus_port}/metrics"
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as page:
            text = page.read().decode()
        found: dict[str, list[tuple[dict[str, str], float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                found.setdefault(sample.name, []).append((sample.labels, sample.value))
        return found

    def with_a_live_node() -> dict[str, list[tuple[dict[str, str], float]]]:
        seen = samples()
        links = [value for _, value in seen.get("souverix_node_links", [])]
        live = [
            value
            for labels, value in seen.get("souverix_node_count", [])
            if (labels["souverix_domain"], labels["souverix_connectivity_mode"]) == (ZONE, "live")
        ]
        return seen if links == live == [1.0] else {}

    seen = wait_until(with_a_live_node, "the link and the mode of the node are gauged")
    assert [value for _, value in seen["souverix_leadership_held"]] == [1.0]
    assert seen["souverix_log_commits"][0][1] > 0
    assert seen["process_memory_usage_bytes"][0][1] > 1e7
    peers = {labels["souverix_peer"] for labels, _ in seen["souverix_sync_debt_seconds"]}
    assert peers == {f"{ROOT}-control"}
    assert seen["souverix_log_commit_duration_seconds_count"][0][1] > 0
    assert not any(NODE in labels.values() for held in seen.values() for labels, _ in held)


def test_relay_exports_forwarding_and_buffering_metrics(harness: TelemetryHarness) -> None:
    expected = {m.name for m in (*agent_telemetry.AGENT_METRICS, *agent_telemetry.RELAY_METRICS)}
    harness.federation.start_relay(ZONE, "relay-1", *_agent_options(harness.federation, harness.receiver))
    wait_until(lambda: expected <= harness.receiver.metrics("souverix-relay"), f"all of {sorted(expected)}")
