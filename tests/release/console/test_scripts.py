"""Running a script, and reading its results as they arrive, in a browser."""

from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.fleet.fleet import ROOT, Fleet
from tests.fleet.scripts import Behaviour, SimulatedScripts
from tests.release.console.in_process import assert_accessible, expect_visible_text

pytestmark = pytest.mark.timeout(300)

PARAMETERS: dict[str, dict[str, object]] = {
    "host": {"description": "The host to probe."},
    "count": {"type": "integer", "default": 2, "description": "The number of probes."},
    "verbose": {"type": "boolean", "default": False},
}
BEHAVIOURS = {
    "edge-1": Behaviour(duration_s=1.2, stdout="eth0 up\neth1 up\n", json='{"loss": 0, "hops": ["gw"]}'),
    "edge-2": Behaviour(duration_s=60, exit_code=7, stdout="<script>1</script>\n" * 9000, stderr="eth1 is down " * 30),
}


def test_results_appear_live_with_failures_first(
    fleet: Fleet, console: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripts = SimulatedScripts(tmp_path / "scripts", monkeypatch)
    for node, behaviour in BEHAVIOURS.items():
        scripts.add(node, "probe", behaviour, read_only=True, parameters=PARAMETERS)
        fleet.add_node(node, settings=scripts.allow(node))

    console.goto(f"/do/run-script?domain={ROOT}")
    console.get_by_label("Script").fill("probe")
    console.keyboard.press("Tab")
    console.get_by_label("host").fill("gateway")
    console.get_by_role("button", name="Preview").click()
    expect_visible_text(console.locator(".equal"), "--param host=gateway", "--read-only")
    assert_accessible(console)
    console.get_by_role("button", name="Run script").click()
    expect_visible_text(console.locator("h1"), "Run script probe")

    rows = console.locator("tbody tr")
    fleet.advance(seconds=10)
    expect_visible_text(console.locator("tbody"), "exit code 0 after 1.2 s", "eth0 up")
    fleet.advance(seconds=60)
    expect_visible_text(rows.first, "edge-2", "exit code 7")
    expect(rows.nth(1)).to_contain_text("<script>1</script>")
    expect_visible_text(rows.nth(1), "dropped from the middle")
    assert_accessible(console)
