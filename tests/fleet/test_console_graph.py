"""The fleet state graph on the overview page."""

import html
import re

import pytest

from souverix.node.settings import DEFAULT_REPORT_INTERVAL_S
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import config_file
from tests.fleet.wide import add_regions
from tests.process.console.consoles import visible_text


def boundary_ids(fleet: Fleet, query: str, user: str) -> list[str]:
    page = console_page(fleet, f"/?{query}", user=user).text
    return re.findall(r'id="(?:branch/)?([^"]*)"[^>]*class="[^"]*boundary', page)


@pytest.mark.smoke("Console")
def test_a_partitioned_zone_shows_its_link_and_only_last_known_states(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone, relay=fleet.add_relay("relay", zone))
    fleet.advance(seconds=15)
    assert 'title="n1: live"' in console_page(fleet, "/").text

    fleet.partition(zone)
    fleet.root.ctl("create policy global/base --config app:port=1 --yes")
    fleet.advance(seconds=200)

    for colour, shade in {"connectivity": "was live", "health": "was healthy"}.items():
        page = console_page(fleet, f"/?colour={colour}&selected=nodes/n1")
        assert re.search(f'title="n1: {shade}"[^>]*><span class="symbol [a-z-]+ muted"', page.text)
    text = visible_text(page)
    assert re.search(r"disconnected ↓ [1-9]\d* queued zone local", text)
    assert "Showing the last known state, from 3m ago" in text


def test_a_node_that_never_reported_does_not_pass_for_last_known_healthy(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    zone.ctl("create node silent --domain zone")
    fleet.advance(seconds=15)
    fleet.partition(zone)
    fleet.advance(seconds=60)

    page = console_page(fleet, "/?colour=health").text
    assert 'title="silent: unknown"' in page
    assert 'aria-label="was healthy 50 %, unknown 50 %"' in page


@pytest.mark.parametrize("is_zone_partitioned", [False, True])
def test_last_known_drift_states_are_muted(fleet: Fleet, is_zone_partitioned: bool) -> None:
    zone = fleet.add_controller("zone")
    hosts = [fleet.add_node(name, zone) for name in ("n1", "n2")]
    zone.ctl("create policy zone/base --config app:port=1 --yes")
    fleet.advance(seconds=15)
    config_file(hosts[1], "app").write_text('{"port": 2}')
    fleet.advance(seconds=1.2 * DEFAULT_REPORT_INTERVAL_S)
    assert 'aria-label="in spec 50 %, drifting 50 %"' in console_page(fleet, "/?colour=drift").text

    for host in [zone] if is_zone_partitioned else hosts:
        fleet.partition(host)
    fleet.advance(seconds=300)

    page = console_page(fleet, "/?colour=drift&selected=nodes/n1").text
    assert 'aria-label="was in spec 50 %, was drifting 50 %"' in page
    for title in ("n1: was in spec", "n2: was drifting"):
        assert re.search(f'title="{title}"[^>]*><span class="symbol [a-z-]+ muted"', page)


def test_the_console_and_the_cli_have_the_same_headline(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.add_node("n1", region)
    fleet.add_node("n2", zone)
    fleet.advance(seconds=15)
    fleet.partition(zone)
    fleet.advance(seconds=130)

    status = "1 site is autonomous. 1 node is live, and 1 was healthy 2 minutes ago."
    warning = "zone has been disconnected for 2 minutes."
    for path in ("/", "/?collapsed=domains/region"):
        text = re.sub(r"<[^>]+>", "", console_page(fleet, path).text)
        assert f"{status} {warning}" in " ".join(text.split())
    for command in ("get overview", "federation status"):
        assert f"{status}\n{warning}\n" in fleet.root.ctl(command).out
    assert zone.ctl("get overview zone").out.startswith(
        "zone is autonomous. 1 node is live.\nzone has been disconnected from region for 2 minutes.\n"
    )
    assert fleet.root.ctl("get overview --as-of 130s").out.startswith("All 2 nodes were live.\n")
    for options in ("-o csv", "--filter id=n1"):
        assert "autonomous." not in fleet.root.ctl(f"get overview {options}").out


def test_a_card_shows_the_master_of_record_and_the_autonomy_only_if_they_are_unusual(fleet: Fleet) -> None:
    fleet.add_controller("zone")
    fleet.root.ctl("create domain lab --parent global")
    assert not re.search("Master-of-record|Autonomy", visible_text(console_page(fleet, "/")))

    fleet.root.ctl("set authority zone --autonomy isolated")
    fleet.root.ctl("federation transfer-authority zone --to global-control")
    fleet.advance(seconds=15)

    assert "Master-of-record global-control Autonomy nodes" in visible_text(console_page(fleet, "/"))


def test_a_zone_viewer_can_outline_an_inherited_policy(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.add_node("n2", zone)
    zone.ctl("set node n1 --tag outdoor")
    fleet.root.ctl("create policy global/base --config app:port=1 --yes")
    fleet.root.ctl("create policy global/heat --node-tag outdoor --config app:heat=1 --yes")
    zone.ctl("set node n2 --tag indoor")
    zone.ctl("create policy zone/heat --node-tag indoor --config app:heat=2 --yes")
    user = fleet.add_user("vic", "viewer", "zone")

    assert boundary_ids(fleet, "outline=policy", user) == ["domains/zone"]
    for domain, node in (("global", "n1"), ("zone", "n2")):  # Both policies have the same ID.
        query = f"outline=policy&boundary=domains/{domain}/policies/heat"
        assert boundary_ids(fleet, query, user) == [f"nodes/{node}"]
    assert boundary_ids(fleet, "outline=trust", user) == ["domains/zone"]
    assert boundary_ids(fleet, 'outline=policy&boundary="&selected=x&colour=x', user) == []


def test_healthy_zones_are_grouped_and_can_be_expanded(fleet: Fleet) -> None:
    add_regions(fleet, regions=1, zones=40)
    collapsed = console_page(fleet, "/?collapsed=domains/region-0")
    assert "subdomain offline unhealthy nodes" in visible_text(collapsed)

    page = console_page(fleet, "/domains/region-0")
    assert page.text.count('class="vertex ') < 20
    [url] = re.findall(r'(?i)id="toggle/domain-groups/region-0/healthy"\s+href="([^"]*)', page.text)
    expanded = console_page(fleet, f"/domains/region-0{html.unescape(url)}")
    assert expanded.text.count('class="vertex ') > page.text.count('class="vertex ')


def test_a_long_query_is_not_repeated_in_every_link(fleet: Fleet) -> None:
    junk = "x" * 5000
    page = console_page(fleet, f"/?other={junk}&boundary={junk}&outline=policy").raise_for_status()
    assert 'href="?outline=policy&amp;selected=domains/global"' in page.text


def test_a_group_omits_deleted_domains_and_is_not_healthy_without_nodes(fleet: Fleet) -> None:
    for number in range(14):
        fleet.root.ctl(f"create domain d{number:02} --parent global")
    assert "14 domains d00 … d13 0 nodes empty" in visible_text(console_page(fleet, "/"))

    fleet.root.ctl("delete domain d13")

    assert "13 domains d00 … d12" in visible_text(console_page(fleet, "/?selected=domains/d13"))


def test_a_collapsed_air_gapped_region_does_not_hide_a_disconnected_zone(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.partition(fleet.add_controller("zone", region))
    fleet.advance(seconds=60)
    fleet.root.ctl("set authority region --sync manual")
    fleet.advance(seconds=20)

    text = visible_text(console_page(fleet, "/?collapsed=domains/region"))
    assert "air-gapped, as of" in text
    assert "subdomain offline" in text
