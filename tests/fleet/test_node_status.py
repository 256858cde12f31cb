"""The API, CLI, console, metrics and export agree on a node's status, and none shows an old value as current."""

import csv
import re
import time
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from souverix.export.port import Topic
from souverix.formatting import enum_field_name
from souverix.v1 import domain_pb2, node_pb2
from tests.fleet.console import console_page
from tests.fleet.exporter import ExporterHost
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.runtime import Hardware
from tests.fleet.sites import Sites
from tests.support.fakes.memory_kafka import MemoryKafka
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

#: Long enough to detect any outage. Ages are then displayed as "2m".
OUTAGE_S = 130


class Status(NamedTuple):
    """What a surface says about a node. `age` is empty unless the values are labelled as last known."""

    health: str
    drift: str
    age: str = ""


GOOD = Status("OK", "IN_SPEC")
LAST_KNOWN_GOOD = Status("OK", "IN_SPEC", "2m")
UNKNOWN = Status("UNKNOWN", "UNKNOWN")


def read_message(node: node_pb2.Node) -> Status:
    age_s = time.time() - node.last_known_time.seconds
    return Status(
        enum_field_name(node.actual_state.runtime, "health") or "UNKNOWN",
        enum_field_name(node.drift, "state"),
        f"{age_s // 60:.0f}m" if node.HasField("last_known_time") else "",
    )


def read_cells(*cells: str, mode_cell: str = "") -> Status:
    """Parses a health cell and a drift cell, such as "OK" or "in spec (report 2m old)".

    A last known value without an age has the age in `mode_cell`.
    """
    row_age = "".join(re.findall(r"(\d+m)(?:</time>)? ago", mode_cell))
    states, ages = [], set()
    for cell in cells:
        text = " ".join(re.sub(r"<[^>]*>|\(\d+\)", "", cell).split())
        text = re.sub(r"^was \w+$", rf"\g<0> {row_age} ago", text).replace("last report", f"report {row_age} old")
        last_known = re.fullmatch(r"(?:was )?(.+?) (?:\(report )?(\d+m) (?:ago|old\))", text)
        state, age = last_known.groups() if last_known else (text or "unknown", "")
        states.append(state.upper().replace(" ", "_"))
        ages.add(age)
    return Status(states[0], states[1], " or ".join(sorted(ages)))


class ObservedZone:
    """A zone with one healthy node that follows a policy, observed from the root."""

    def __init__(self, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
        self.fleet, self.root, self._telemetry = fleet, fleet.root, RecordingTelemetry()
        self.health = node_pb2.RUNTIME_HEALTH_OK
        monkeypatch.setattr(Hardware, "runtime", lambda _: node_pb2.RuntimeState(health=self.health))
        with monkeypatch.context() as patch:
            patch.setattr("controller.app.start_telemetry", lambda _: self._telemetry)
            self.root.restart()
        self.zone = fleet.add_controller("zone")
        self.node = fleet.add_node("n1", self.zone)
        self.exporter = ExporterHost(fleet, MemoryKafka(), self.root)
        self.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
        fleet.advance(seconds=30)

    def assert_status(self, shown: Status, counted: Status | None = None, node: str = "n1") -> None:
        """Checks how the only node of a domain is shown, and how it is counted, which by default is the same."""
        domain = self.root.node(node).domain
        views, counts = dict(self._read_views(node, domain)), dict(self._read_counts(domain))
        expected = dict.fromkeys(views, shown) | dict.fromkeys(counts, counted or shown)
        assert views | counts == expected

    def _read_views(self, node: str, domain: str) -> Iterator[tuple[str, Status]]:
        yield "GetNode", read_message(self.root.node(node))
        for view in ("NODE_VIEW_BASIC", "NODE_VIEW_FULL"):
            request = node_pb2.ListNodesRequest(domain=domain, view=view)
            yield view, read_message(*self.root.api.ListNodes(request).nodes)
        exported = self.exporter.read_state(Topic.NODES)[f"nodes/{node}"]
        yield "export", read_message(node_pb2.Node.FromString(exported))
        row = self._read_row(f"get node {node}")
        yield "get nodes", read_cells(row["HEALTH"], row["DRIFT"], mode_cell=row["MODE"])
        page = console_page(self.fleet, f"/domains/{domain}/nodes").text
        cells = re.findall(r"<td>(.*?)</td>", page.partition(f'"/nodes/{node}"')[2], re.DOTALL)
        yield "console list", read_cells(*cells[1:3], mode_cell=cells[0])
        page = console_page(self.fleet, f"/nodes/{node}").text
        cells = re.findall(r'<p class="answer">(.*?)</p>', page, re.DOTALL)
        yield "console page", read_cells(*cells[:2])

    def _read_row(self, command: str) -> dict[str, str]:
        return next(csv.DictReader(self.root.ctl(command, "-o", "csv").out.splitlines()))

    def _read_counts(self, domain: str) -> Iterator[tuple[str, Status]]:
        def count_by(field: str) -> str:
            request = node_pb2.CountNodesRequest(domain=domain, group_by=field)
            (group,) = self.root.api.CountNodes(request).groups
            assert self.root.node_ids(group.filter, domain=domain)
            return group.value or "UNKNOWN"

        def read_gauge(name: str) -> str:
            readings = self._telemetry.gauges.get(f"souverix.node.{name}", list)()
            states = (str(reading[-1]) for reading in readings if reading[0] and domain in reading)
            return ",".join(states).upper().replace("UNSPECIFIED", "UNKNOWN")

        yield "CountNodes", Status(count_by("health"), count_by("drift.state"))
        yield "metrics", Status(read_gauge("health"), read_gauge("drift"))
        for node_filter in ("", "id:*"):
            summary = self.read_summary(domain, node_filter)
            (health,), (drift,) = summary.healths, summary.drift_states
            states = enum_field_name(health, "health") or "UNKNOWN", enum_field_name(drift, "state")
            yield f"summary {node_filter}", Status(*states)

    def read_summary(self, domain: str = "zone", node_filter: str = "") -> domain_pb2.DomainSummary:
        request = domain_pb2.ListDomainsRequest(domain=domain, view="DOMAIN_VIEW_SUMMARY", node_filter=node_filter)
        summary: domain_pb2.DomainSummary = self.root.api.ListDomains(request).domains[0].summary
        return summary


@pytest.fixture
def site(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> ObservedZone:
    return ObservedZone(fleet, monkeypatch)


def test_a_node_that_never_reported_is_unknown(fleet: Fleet, site: ObservedZone) -> None:
    site.root.ctl("create domain depot --parent global")
    site.root.ctl("create node spare --domain depot")
    fleet.advance(seconds=10)

    site.assert_status(UNKNOWN, node="spare")


@pytest.mark.parametrize("outage", ["stopped agent", "offline node", "partitioned zone"])
def test_good_status_is_last_known_during_an_outage(fleet: Fleet, site: ObservedZone, outage: str) -> None:
    host = site.zone if outage == "partitioned zone" else site.node
    if outage == "stopped agent":
        host.stop()
    else:
        fleet.partition(host)
    fleet.advance(seconds=OUTAGE_S)

    site.assert_status(LAST_KNOWN_GOOD, counted=UNKNOWN)
    assert site.read_summary().compliance.unknown_node_count == 1
    assert "UNKNOWN 1 (1 last known OK" in site.root.ctl("get overview zone -o csv").out
    assert "last known healthy" in console_page(fleet, "/domains/zone").text
    assert "IN_SPEC (report 2m old)" in site.root.ctl("get drift zone").out
    assert "COMPLIANT (report 2m old)" in site.root.ctl("get compliance zone").out
    assert site.root.node_ids("last_known_time:*") == ["n1"]
    assert site.root.node_ids("health = OK", for_change=True) == ["n1"]

    if outage == "stopped agent":
        host.start()
    else:
        fleet.heal(host)
    fleet.advance(seconds=RECONNECT_TIME_S)
    site.assert_status(GOOD)


def test_describe_labels_every_last_known_status(fleet: Fleet, site: ObservedZone) -> None:
    site.node.stop()
    fleet.advance(seconds=OUTAGE_S)

    text = site.root.ctl("describe node n1 --events 0").out

    assert "IN_SPEC (report 2m old)" in text
    assert "compliance: 100% (report 2m old)" in text
    # Indented lines are the raw message, which includes `last_known_time`.
    assert re.findall(r"(?m)^\S.*(?<!was )\b(?:OK|IN_SPEC)\b(?! \(report).*", text) == []


def test_a_node_is_last_known_between_scheduled_connections(fleet: Fleet, site: ObservedZone) -> None:
    site.node.configure({"connect_interval_s": 600})
    site.node.restart()
    fleet.advance(seconds=OUTAGE_S + 30)

    assert site.root.node_ids("mode = EDGE_CACHED") == ["n1"]
    site.assert_status(LAST_KNOWN_GOOD, counted=UNKNOWN)
    assert re.match("SAFE .* last scheduled connection", site.root.ctl("get advice global/sip").out)


def test_export_catches_up_with_a_partition_that_starts_or_ends_while_it_is_stopped(
    fleet: Fleet, site: ObservedZone
) -> None:
    for change, shown, counted in ((fleet.partition, LAST_KNOWN_GOOD, UNKNOWN), (fleet.heal, GOOD, GOOD)):
        site.exporter.stop()
        change(site.zone)
        fleet.advance(seconds=OUTAGE_S)
        site.exporter.start()
        fleet.advance(seconds=30)

        site.assert_status(shown, counted)


def test_problems_still_count_while_a_node_is_offline(fleet: Fleet, site: ObservedZone) -> None:
    site.health = node_pb2.RUNTIME_HEALTH_FAILED
    site.node.restart()
    fleet.advance(seconds=10)
    site.node.stop()
    site.root.ctl("create policy global/log --config app:log=debug --yes")
    fleet.advance(seconds=OUTAGE_S)

    site.assert_status(Status("FAILED", "DRIFTING", "2m"), counted=Status("FAILED", "DRIFTING"))


def test_a_node_that_awaits_its_wave_is_out_of_date(fleet: Fleet, site: ObservedZone) -> None:
    fleet.add_node("canary")
    site.root.ctl("set policy global/sip --config app:port=2 --wave id=canary --soak-time 1h --yes")
    fleet.advance(seconds=30)

    site.assert_status(Status("OK", "OUT_OF_DATE"))
    summary = site.read_summary()
    assert (summary.drift.drifting_node_count, summary.drift.out_of_date_node_count) == (0, 1)
    assert not summary.drift_kinds.values
    assert "OUT_OF_DATE" in site.root.ctl("get drift zone").out


def test_a_node_without_a_desired_component_is_not_in_spec(fleet: Fleet, site: ObservedZone) -> None:
    site.root.ctl("set policy global/sip --version spi=2 --yes")
    fleet.advance(seconds=30)

    site.assert_status(Status("OK", "UNKNOWN"))


def test_a_dead_node_is_no_evidence_for_advice_or_the_graph(fleet: Fleet, site: ObservedZone) -> None:
    def read_claims() -> tuple[str, bool]:
        graph = site.root.ctl("get graph nodes/n1 -o json").out
        return site.root.ctl("get advice global/sip").out.split()[0], "RUNTIME_HEALTH_OK" in graph

    assert read_claims() == ("SAFE", True)
    site.node.stop()
    fleet.advance(seconds=10)
    assert read_claims() == ("UNKNOWN", False)


def test_last_known_drift_is_not_presented_as_a_past_state(fleet: Fleet) -> None:
    root = fleet.root
    node = fleet.add_node("n1", root, settings={"software_version": "1.0.0"})
    root.ctl("set node n1 --tag lab")
    root.ctl("create policy global/lab --node-tag lab --version app=9.0.0 --yes")
    fleet.advance(seconds=30)
    node.stop()
    fleet.advance(seconds=OUTAGE_S)
    assert enum_field_name(root.node("n1").drift, "state") == "DRIFTING"

    root.ctl("set node n1 --unset tag")
    fleet.advance(seconds=1)

    for command in ("get nodes -o wide", "get drift global", "describe node n1"):
        text = root.ctl(command).out
        assert "was IN_SPEC" not in text
        assert "IN_SPEC (report 2m old)" in text
    for path in ("/nodes/n1", "/domains/global/nodes"):
        text = re.sub(r"<[^>]*>", "", console_page(fleet, path).text)
        assert "in spec (report 2m old)" in text


def test_a_component_that_the_agent_ignores_is_explained(sites: Sites) -> None:
    node = sites.add_node("n1").host
    sites.ctl("create policy global/base --config till:port=1 --yes")
    sites.wait(10)
    assert re.search("drift: +UNKNOWN +the agent does not manage till: declare", sites.ctl("describe node n1").out)

    node.stop()
    node.configure({"component_type": "till"})
    node.start()
    sites.wait(30)
    assert re.search("drift: +IN_SPEC\n", sites.ctl("describe node n1").out)
