"""The console builds its script forms from the nodes' catalogues, and shows the results."""

import html

import pytest

from souverix.node.settings import DEFAULT_REPORT_INTERVAL_S
from tests.fleet.console import console_page
from tests.fleet.fleet import ROOT, Fleet
from tests.fleet.scripts import Behaviour, SimulatedScripts
from tests.process.console.consoles import visible_text

PARAMETERS: dict[str, dict[str, object]] = {
    "host": {"description": "The host to probe."},
    "count": {"type": "integer", "default": 2},
    "verbose": {"type": "boolean", "default": False},
    "family": {"type": "choice", "choices": ["ipv4", "ipv6"], "default": "ipv4"},
}
FORM = f"/do/run-script?domain={ROOT}&filter="


@pytest.fixture(autouse=True)
def nodes(fleet: Fleet, scripts: SimulatedScripts) -> None:
    """Adds two nodes with the script "probe", which fails on edge-2. Only edge-1 also has "clean"."""
    hostile = Behaviour(exit_code=7, duration_s=2, stdout="<b>bold</b>\x1b[2J", stderr="x" * 100_000, json="{")
    scripts.add("edge-1", "clean")
    for node, behaviour in (("edge-1", Behaviour(json='{"loss": 0}')), ("edge-2", hostile)):
        scripts.add(node, "probe", behaviour, read_only=True, parameters=PARAMETERS)
        fleet.add_node(node, settings=scripts.allow(node))


def test_a_script_runs_with_typed_parameters_and_shows_failures_first(fleet: Fleet, scripts: SimulatedScripts) -> None:
    assert "clean (on 1 of 2 nodes)" in console_page(fleet, FORM).text
    form = console_page(fleet, FORM, {"script": "probe"}).text
    assert '<input type="number" id="field-param:probe:count"' in form
    assert '<option value="ipv4" selected>' in form
    assert "This field is required" not in form

    typed = {
        "script": "probe",
        "param:probe:host": "-a; b",
        "param:probe:family": "ipv6",
        "param:probe:verbose": "true",
    }
    url = console_page(fleet, FORM, {"script": "probe"}, typed, typed).url.path
    fleet.advance(seconds=10)

    expected = {"host": "-a; b", "count": "2", "verbose": "true", "family": "ipv6"}
    assert [run.parameters for run in scripts.runs] == [expected] * 2
    page = console_page(fleet, url).text
    assert page.index("/nodes/edge-2") < page.index("/nodes/edge-1")
    assert "&lt;b&gt;bold&lt;/b&gt;\\x1b[2J" in page
    for text in (
        "Sent as read-only",
        "exit code 7 after 2.0 s",
        "dropped from the middle",
        "not valid JSON",
        '"loss": 0',
    ):
        assert text in html.unescape(page)
    page = console_page(fleet, url, user=fleet.add_user("vera", "viewer")).text
    assert "exit code 7" in page
    assert "The output is withheld" in page
    assert "bold" not in page


def test_a_confirmation_does_not_carry_over_to_another_script(fleet: Fleet, scripts: SimulatedScripts) -> None:
    scripts.add("edge-1", "wipe")
    fleet.advance(seconds=1.2 * DEFAULT_REPORT_INTERVAL_S)
    page = console_page(fleet, "/do/run-script?name=nodes/edge-1&script=clean", {"script": "wipe"})
    assert page.url.path == "/do/run-script"
    assert "Simulates wipe" in page.text


def test_differing_declarations_fall_back_to_generic_fields(fleet: Fleet, scripts: SimulatedScripts) -> None:
    scripts.add("edge-2", "probe", parameters={"target": {}})
    fleet.advance(seconds=1.2 * DEFAULT_REPORT_INTERVAL_S)
    form = console_page(fleet, f"{FORM}&script=probe").text
    assert "declare this script differently" in form
    assert 'id="field-param"' in form


def test_a_job_takes_typed_parameters_and_links_to_its_results(fleet: Fleet, scripts: SimulatedScripts) -> None:
    typed = {"id": "probe", "action": "run-script probe", "filter": "id = edge-2"}
    filled = {**typed, "param:probe:host": "gateway"}
    console_page(fleet, f"/do/create-job?domain={ROOT}", typed, filled, filled)
    fleet.advance(seconds=30)

    assert [run.parameters["host"] for run in scripts.runs] == ["gateway"]
    (command,) = fleet.root.ctl("get commands -o json").json["commands"]
    link = f'href="/{command["name"]}"'
    assert link in console_page(fleet, f"/domains/{ROOT}/jobs/probe").text
    assert link in console_page(fleet, f"/domains/{ROOT}/commands?job=domains/{ROOT}/jobs/probe").text
    assert link not in console_page(fleet, f"/domains/{ROOT}/commands?job=domains/{ROOT}/jobs/other").text


def test_the_first_confirmation_runs_a_script_with_its_parameter_unchanged(
    fleet: Fleet, scripts: SimulatedScripts
) -> None:
    scripts.add("edge-1", "greet", parameters={"text": {"default": "hello"}})
    fleet.advance(seconds=1.2 * DEFAULT_REPORT_INTERVAL_S)
    url = console_page(fleet, "/do/run-script?name=nodes/edge-1&script=greet", {"param:greet:text": " a = b "}).url.path
    fleet.advance(seconds=10)

    assert [run.parameters for run in scripts.runs] == [{"text": " a = b "}]
    assert f'href="{url}"' in (commands := console_page(fleet, f"/domains/{ROOT}/commands").text)
    assert "run-script greet" in commands
    assert "run script script" not in console_page(fleet, f"/domains/{ROOT}/audit").text


def test_a_script_can_be_entered_before_its_node_has_reported_it(fleet: Fleet, scripts: SimulatedScripts) -> None:
    scripts.add("edge-1", "greet", parameters={"text": {}})
    form = "/do/run-script?name=nodes/edge-1"
    assert '<input type="text" id="field-script"' in console_page(fleet, form).text

    console_page(fleet, form, {"script": "greet"}, {"param": "text= hi "})
    fleet.advance(seconds=10)
    assert [run.parameters for run in scripts.runs] == [{"text": " hi "}]


def test_a_preview_delivers_to_only_one_node_of_a_pair(fleet: Fleet, scripts: SimulatedScripts) -> None:
    scripts.add("edge-2", "clean")
    fleet.root.ctl(f"set domain {ROOT} --redundancy-label pair --yes")
    for node in ("edge-1", "edge-2"):
        fleet.root.ctl(f"label node {node} pair=edge")
    fleet.advance(seconds=10)

    preview = visible_text(console_page(fleet, f"{FORM}&script=clean"))
    assert f"Delivered now Queued until changes are allowed {ROOT} 1 1" in preview
