"""`describe node` starts with a summary that fits one screen."""

from souverix.cli.commands.fleet.nodes import format_health
from souverix.v1.node_pb2 import Node
from tests.fleet.fleet import Fleet


def read_summary(fleet: Fleet) -> dict[str, str]:
    lines = fleet.root.ctl("describe node edge-7").out.partition("\n\n")[0].splitlines()
    assert len(lines) < 24
    assert fleet.root.ctl("describe node edge-7 --summary").out.splitlines() == lines
    return {topic: text.strip() for topic, text in (line.split(":", 1) for line in lines)}


def test_summary_shows_health_versions_and_who_decides(fleet: Fleet) -> None:
    fleet.add_node("edge-7", fleet.add_controller("zone"))
    fleet.root.ctl("create policy global/base --version app=9.9 --yes")
    fleet.advance(seconds=5)

    summary = read_summary(fleet)

    assert (summary["connectivity"], summary["health"]) == ("LIVE", "OK")
    assert summary["version"].endswith("(desired: 9.9)")
    assert summary["desired by"] == "policy global/base"
    assert summary["master-of-record"] == "zone-control"
    assert len(fleet.root.ctl("describe node edge-7").out.splitlines()) < 100


def test_summary_labels_last_known_values_with_their_age(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("edge-7", zone)
    zone.ctl("create policy zone/base --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    fleet.partition(zone)
    fleet.advance(seconds=310)

    summary = read_summary(fleet)

    for topic in ("connectivity", "health", "version", "configuration", "drift"):
        assert "5m" in summary[topic], topic


def test_a_node_that_never_reported_is_not_said_to_match(fleet: Fleet) -> None:
    fleet.root.ctl("create node edge-7")
    assert "no differences" not in fleet.root.ctl("describe node edge-7").err


def test_a_value_that_was_never_reported_has_no_age() -> None:
    node = Node(last_known_time={"seconds": 1})
    assert str(format_health(node)) == "-"
