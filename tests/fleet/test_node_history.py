"""The CLI and the console show the same node history, including the phases that follow from updates."""

import re
import time
from unittest.mock import patch

from controller.rpc.history import HistoryReader
from federation.events.identifiers import StreamId
from souverix.node.work.components import Components
from souverix.v1 import node_pb2
from tests.fleet.console import console_page
from tests.fleet.failed_update import REASON, add_node_with_failed_update
from tests.fleet.fleet import Fleet

PHASES = ["PROVISIONING", "ENROLLED", "ACTIVE", "UPDATING", "DEGRADED"]


def list_phases(fleet: Fleet, user: str = "") -> list[str]:
    table = fleet.root.ctl("get events n1 --kind phase", user=user).out
    return re.findall(r"^n1(?: +\S+){4} +([A-Z]+)", table, re.MULTILINE)[::-1]


def test_history_includes_update_phases_even_after_deletion(fleet: Fleet) -> None:
    add_node_with_failed_update(fleet)
    assert list_phases(fleet) == PHASES

    fleet.root.ctl("delete node n1")
    assert list_phases(fleet) == PHASES


def test_console_timeline_includes_update_phases(fleet: Fleet) -> None:
    add_node_with_failed_update(fleet)

    page = console_page(fleet, "/nodes/n1").text
    assert {"active", "updating", "degraded"} <= set(re.findall(r'<rect class="phase (\w+)', page))
    assert "degraded: update of till" in console_page(fleet, "/nodes/n1/history").text


def read_elements(fleet: Fleet, path: str, pattern: str) -> list[str]:
    """Returns the text of each part of a console page that matches `pattern`."""
    parts = re.findall(pattern, console_page(fleet, path).text, re.DOTALL)
    return [" ".join(re.sub(r"<[^>]*>", " ", part).split()) for part in parts]


def read_summary(fleet: Fleet) -> str:
    [summary] = read_elements(fleet, "/nodes/n1", r'<section id="summary".*?</section>')
    return summary


def read_timeline(fleet: Fleet, query: str = "") -> list[str]:
    return read_elements(fleet, f"/nodes/n1?{query}", r'<span class="kind">.*?</li>')


def test_rollback_is_listed_once_and_explained_in_the_summary(fleet: Fleet) -> None:
    add_node_with_failed_update(fleet)

    rollback = f"rollback till from 1.0 to 2.0 rolled back {REASON}"
    assert "component updated" not in console_page(fleet, "/nodes/n1").text
    assert read_timeline(fleet, "kind=rollback") == [rollback]
    assert read_timeline(fleet, "kind=update") == [rollback, "update till from 1.0 to 2.0 started"]
    summary = read_summary(fleet)
    assert f"The update of till from 1.0 to 2.0 was rolled back . Reason: {REASON}" in summary


def test_a_degraded_or_quarantined_node_is_not_summarized_as_ok(fleet: Fleet) -> None:
    add_node_with_failed_update(fleet)
    assert re.match("Lifecycle degraded .*rolled back Health ok", read_summary(fleet))

    fleet.root.ctl("set lifecycle n1 quarantine --reason suspicious --exit-condition inspected")
    assert read_summary(fleet).startswith("Lifecycle quarantined")


def test_summary_shows_the_last_known_good_versions(fleet: Fleet) -> None:
    with patch.object(Components, "run") as run:
        fleet.add_node("n1")
    _, on_change, _ = run.call_args.args
    till = node_pb2.ComponentState(name="till", version="1.0")
    with patch.object(Components, "describe", lambda _, report: report.components.append(till)):
        on_change()
        fleet.advance(seconds=20)
        assert "Last known good" not in read_summary(fleet)

        till.version = "2.0"
        till.updates.add(version="2.0", state=node_pb2.UPDATE_STATE_STUCK)
        on_change()
        fleet.advance(seconds=20)
        assert re.search(r"till 2.0 Last known good till 1.0, [^,]+m ago", read_summary(fleet))


def test_an_air_gapped_node_shows_only_last_known_states(fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    fleet.add_node("n1", island)
    island.send_bundle(fleet.root)
    user = fleet.add_user("ida", "viewer", "island")
    fleet.advance(seconds=130)
    earlier = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() - 1))

    assert read_summary(fleet).startswith("Health was ok 2m ago")
    for query in ("", f"?at={earlier}"):
        page = console_page(fleet, f"/nodes/n1{query}", user=user).text
        assert "This node is at an air-gapped site" in page
        assert not re.search(r'class="(badge|mark) good"', page)


def test_timeline_merges_sources_by_time_and_can_be_viewed_in_the_past(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.advance(seconds=10)
    earlier = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time()))
    for command in ("label node n1 a=b", "command ping n1", "label node n1 a=c"):
        fleet.advance(seconds=5)
        fleet.root.ctl(command)

    timeline = read_timeline(fleet)
    assert [entry.split()[0] for entry in timeline[:3]] == ["edit", "command", "edit"]
    assert read_timeline(fleet, f"at={earlier}") == timeline[3:]
    past_page = console_page(fleet, f"/nodes/n1?at={earlier}").text
    assert re.search(r'href="\?kind=edit&amp;at=[^"#]+#timeline"', past_page)
    assert console_page(fleet, "/nodes/n1?kind=other").status_code == 400


def test_history_needs_only_the_domain_of_the_node(fleet: Fleet) -> None:
    east, west = fleet.add_controller("east"), fleet.add_controller("west")
    fleet.add_node("n1", west)
    user = fleet.add_user("bob", "viewer", "east")
    fleet.root.ctl("create role-binding west --role viewer --member user:bob")
    fleet.partition(east)
    fleet.advance(seconds=60)

    assert list_phases(fleet, user) == PHASES[:3]
    assert "ACTIVE" in fleet.root.ctl("get events n1", user=user).out
    fleet.root.ctl("--current get events n1")


def test_history_outlives_the_domain_of_the_node(fleet: Fleet) -> None:
    fleet.add_node("n1", fleet.add_controller("zone"))
    fleet.root.ctl("federation retire zone --reason closed --force --yes")

    assert list_phases(fleet) == PHASES[:3]
    assert "ACTIVE" in fleet.root.ctl("get events n1").out


def test_pruned_write_of_a_former_writer_does_not_hide_later_history(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create node n1 --tag first")
    fleet.advance(seconds=5)
    root.ctl("federation transfer-authority zone --reason drill --wait --to", root.id)
    for number in range(3):
        root.ctl(f"set node n1 --zone z{number}")
    read_from_log = HistoryReader._read  # noqa: SLF001

    async def read_unless_pruned(reader: HistoryReader, offset: int, stream: StreamId, sequence: int) -> bytes:
        event = await read_from_log(reader, offset, stream, sequence)
        return b"" if stream.origin.controller == zone.id and b"first" in event else event

    with patch.object(HistoryReader, "_read", read_unless_pruned):
        reply = root.api.ListEvents(node_pb2.ListEventsRequest(node="n1", aspects=["node_spec"]))

    assert [event.record.document["zone"] for event in reply.events] == ["z2", "z1", "z0"]
    assert reply.HasField("incomplete_until_time")


def test_history_shows_that_a_move_disconnected_the_node(fleet: Fleet) -> None:
    fleet.add_node("n1")
    for domain in ("north", "south"):
        fleet.add_controller(domain)
        fleet.advance(seconds=70)
        fleet.root.ctl("set placement n1 --domain", domain)

    table = fleet.root.ctl("get events n1 --kind connectivity").out

    _, moved, connected = table.splitlines()
    assert re.match(r"n1 +2m .* - +LIVE ", connected)
    assert re.match(r"n1 +1m .* LIVE +AUTONOMOUS +\S+ +moved ", moved)
    assert "has not connected to north" in moved
