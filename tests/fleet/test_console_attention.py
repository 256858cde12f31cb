"""The console shows one row for each kind of attention item."""

import html
import re
from datetime import UTC, datetime

import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import Controller, Fleet
from tests.process.console.consoles import visible_text

QUEUE = "/domains/global/attention"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone with two drifting nodes. The root has three more, which it combines into one item."""
    fleet.root.configure({"attention.group_threshold": 2})
    fleet.root.restart()
    zone = fleet.add_controller("zone")
    for number, controller in enumerate([zone] * 2 + [fleet.root] * 3):
        fleet.add_node(f"n{number}", controller, settings={"software_version": "1.0.0"})
        controller.ctl(f"set desired-state n{number} --version app=9.0.0")
    fleet.advance(seconds=5)
    return zone


@pytest.mark.smoke("Console")
def test_one_row_counts_the_drifting_nodes_of_all_visible_domains(fleet: Fleet, zone: Controller) -> None:
    user = fleet.add_user("eva", "viewer", "zone")
    earlier = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"
    fleet.partition(zone)
    fleet.advance(seconds=120)

    for url, mark in (("/", 'title="From 2m ago">last known'), (QUEUE, "Includes last known data")):
        page = console_page(fleet, url).text
        assert "5 nodes in 2 domains have drifted" in page
        assert mark in page
        assert "The link to zone-control is down" in page
    assert "5 nodes in 2 domains have drifted" in console_page(fleet, f"{QUEUE}?at={earlier}").text
    assert console_page(fleet, f"{QUEUE}?export=page").text.count(",node drift,") == 3
    page = console_page(fleet, "/domains/zone/attention?kind=node-drift", user=user).text
    assert "2 nodes in zone have drifted" in page
    assert "/do/acknowledge" not in page


def test_the_items_of_a_kind_are_acknowledged_together(fleet: Fleet, zone: Controller) -> None:
    page = console_page(fleet, f"{QUEUE}?kind=node-drift").text
    (form,) = map(html.unescape, re.findall(r'href="([^"]+)">Acknowledge all shown', page))
    assert console_page(fleet, form).text.count("will be acknowledged") == 3

    console_page(fleet, form, {"reason": "upgrade tonight"})
    fleet.advance(seconds=5)

    assert not fleet.root.attention("NODE_DRIFT")
    assert not zone.attention("NODE_DRIFT", domain="zone")
    assert "?kind=node-drift&amp;state=marked" in console_page(fleet, f"{QUEUE}?state=marked").text


def test_an_unknown_kind_is_rejected(fleet: Fleet) -> None:
    assert console_page(fleet, f"{QUEUE}?kind=nothing").status_code == 400


def test_the_empty_queue_of_a_partitioned_zone_is_not_an_all_clear(fleet: Fleet) -> None:
    """The item about the link belongs to the parent domain, which this user cannot read."""
    zone, user = fleet.add_controller("zone"), fleet.add_user("eva", "viewer", "zone")
    fleet.advance(seconds=15)
    before = f"?at={datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"
    fleet.advance(seconds=15)
    fleet.partition(zone)
    fleet.advance(seconds=130)
    during = f"?at={datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"

    def read(path: str) -> str:
        return visible_text(console_page(fleet, f"/domains/zone{path}", user=user))

    def check_warnings(query: str) -> None:
        for path in ("", "/attention"):
            page = read(path + query)
            assert "No known items." in page
            assert "Items may be missing" in page
        assert "Items may be missing: zone is out of sync (last sync 2m ago)" in read(f"/attention{query}")

    check_warnings("")
    assert "its data may be stale or missing" in fleet.root.ctl("get attention --domain zone").err
    assert "may be missing" not in console_page(fleet, "/domains/zone/attention", at=zone).text

    fleet.heal(zone)
    fleet.advance(seconds=180)
    check_warnings(during)
    assert "Nothing needs attention" in read("/attention")
    assert "may be missing" not in read(f"/attention{before}")
