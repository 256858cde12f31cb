"""The seven connectivity states in a browser."""

import colorsys
import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Locator, Page, expect

from souverix.v1 import domain_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import create_nodes, create_policy
from tests.release.console.in_process import assert_accessible, expect_visible_text, open_details
from tests.support.fakes.slow_memory_link import SlowMemoryLink

pytestmark = pytest.mark.timeout(300)

#: Ranges of hues, in degrees.
ORANGE, YELLOW, GREEN = range(15, 40), range(40, 65), range(90, 175)
BLUE, PURPLE, RED = range(190, 250), range(260, 300), range(345, 360)


def expect_mode(panel: Locator, label: str, hues: range) -> None:
    mode = panel.locator(".mode").first
    expect_visible_text(mode, label)
    colour = mode.locator(".sign").evaluate("sign => getComputedStyle(sign).color")
    hue, _, _ = colorsys.rgb_to_hsv(*map(int, re.findall(r"\d+", colour)))
    assert int(hue * 360) in hues, colour


def expect_replay(panel: Locator, unit: str) -> None:
    expect_mode(panel, "↻ replaying", PURPLE)
    expect_visible_text(panel, rf"Replay done in .+m [\d,]+ of [\d,]+ {unit}")
    progress = panel.get_by_role("progressbar", name="Replay")
    expect(progress).to_be_visible()
    assert 0 < progress.evaluate("bar => bar.position") < 1


def open_node_panel(console: Page) -> Locator:
    console.goto("/nodes/n1")
    return console.locator("#connectivity")


def open_zone_panel(console: Page) -> Locator:
    console.goto("/domains/zone")
    return console.get_by_label("Link to zone")


def advance_until(fleet: Fleet, condition: Callable[[], object]) -> None:
    for _ in range(1200):
        if condition():
            return
        fleet.advance(seconds=0.1)
    pytest.fail("the condition is still false after two minutes")


def test_a_node_is_live_then_autonomous_or_disconnected(fleet: Fleet, console: Page) -> None:
    node = fleet.add_node("n1")
    panel = open_node_panel(console)
    expect_mode(panel, "● live", GREEN)

    fleet.partition(node)
    fleet.advance(seconds=15)
    expect_mode(panel, "◆ autonomous", ORANGE)

    fleet.heal(node)
    fleet.advance(seconds=RECONNECT_TIME_S)
    node.stop()
    fleet.advance(seconds=130)
    expect_mode(panel, "✕ disconnected", RED)
    expect_visible_text(panel, "Agent stopped", "Last seen 2m ago")
    assert_accessible(console)


def test_a_delayed_node_shows_its_latency(fleet: Fleet, console: Page) -> None:
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=1.5)
    fleet.add_node("n1", settings={"controllers": [link.address]})
    fleet.advance(seconds=90)

    panel = open_node_panel(console)
    expect_mode(panel, "◐ delayed", YELLOW)
    expect_visible_text(panel, r"Latency 1[.,]5")
    assert_accessible(console)


def test_scheduled_nodes_and_zones_are_edge_cached_until_they_return(fleet: Fleet, console: Page) -> None:
    zone = Controller(fleet, "zone", fleet.root)
    zone.install("join", fleet.root.create_token("--child", "zone"))
    fleet.root.ctl("set authority zone --sync=periodic --sync-frequency=10m")
    fleet.launch(zone)
    fleet.add_node("n1", settings={"connect_interval_s": 600})
    fleet.advance(seconds=30)

    for open_panel in (open_node_panel, open_zone_panel):
        panel = open_panel(console)
        expect_mode(panel, "▣ edge cached", BLUE)
        expect_visible_text(panel, r"Expected return in \dm")
        assert_accessible(console)


def test_a_node_returns_and_replays_its_backlog(fleet: Fleet, console: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    # Progress is measured per chunk.
    monkeypatch.setattr("souverix.node.link.replay.MAX_REPORTS_PER_CHUNK", 2)
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=0.4)
    node = fleet.add_node("n1", settings={"controllers": [link.address]})
    fleet.advance(seconds=10)
    link.cut()
    link.reset()
    fleet.record_reports(node, count=15)
    link.bytes_per_s = 500
    link.heal()

    advance_until(fleet, lambda: fleet.root.node_ids("mode = RETURNING"))
    panel = open_node_panel(console)
    expect_mode(panel, "↩ returning", YELLOW)
    expect(panel.locator(".sign")).to_have_css("animation-name", "mode-pulse")
    expect_visible_text(panel, r"\d+ reports pending")

    advance_until(fleet, lambda: fleet.root.node("n1").connectivity.sync_debt.replay_eta.seconds)
    expect_replay(open_node_panel(console), "reports received")
    assert_accessible(console)

    advance_until(fleet, lambda: not fleet.root.node_ids("mode = REPLAYING"))
    expect_visible_text(open_node_panel(console), r"Last replay: .* (\d+) of \1 reports received")


def test_a_zone_returns_and_replays_its_backlog(fleet: Fleet, console: Page) -> None:
    link = SlowMemoryLink(fleet.root.address, bytes_per_s=1e6, round_trip_s=0.1)
    zone = fleet.add_controller("zone", settings={"parent.addresses": [link.address]})
    fleet.advance(seconds=5)
    link.bytes_per_s = 1000
    link.reset()
    for batch in range(20):
        create_nodes(zone, f"batch-{batch}", 40)
    api = fleet.root.api
    request = domain_pb2.GetDomainRequest(name="domains/zone", view=domain_pb2.DOMAIN_VIEW_SUMMARY)

    advance_until(fleet, lambda: api.GetDomain(request).domain.replay.total_events)
    expect_mode(open_zone_panel(console), "↩ returning", YELLOW)
    assert_accessible(console)

    advance_until(fleet, lambda: api.GetDomain(request).domain.replay.estimated_end_time.seconds)
    expect_replay(open_zone_panel(console), "events")
    assert_accessible(console)


def test_a_partition_stays_in_the_lag_and_backlog_history(fleet: Fleet, console: Page) -> None:
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=10)
    fleet.partition(zone)
    create_policy(fleet.root, "global/base")
    fleet.advance(seconds=150)
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    console.goto("/domains/zone")
    history = open_details(console, "Lag and backlog over time")
    history.get_by_role("link", name="hour").click()
    expect(history.get_by_role("link", name="hour")).to_have_attribute("aria-current", "true")
    expect(history.get_by_role("img")).to_have_count(2)
    for chart in history.get_by_role("img").all():
        expect(chart.locator("rect", has_text=re.compile("UTC: [1-9]")).last).to_be_visible()
    history.get_by_text("All values").click()
    expect_visible_text(history.get_by_role("table"), r" [23]m [1-9]")
    assert_accessible(console)
