"""The CLI and the console show the age of a site that is on schedule, and warn only about the other sites."""

import re
import time
from unittest import mock

import pytest

from controller.fleet.twin.domain import compose_domain
from souverix.v1 import controller_pb2, domain_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.wide import add_regions

READS = (
    *("get nodes", "get nodes --count-by domain", "get attention", "get policies", "get commands", "get rollouts"),
    *("get domains", "get drift", "get compliance", "get events", "get conflicts", "get vulnerabilities"),
)
LIST_PAGES = ("nodes", "attention", "policies", "commands", "role-bindings")
ROLLOUT_PAGE = "/domains/global/rollouts/global.sip"


def strip_tags(html: str) -> str:
    return " ".join(re.sub(r"<[^>]+>", "", html).split())


def find_sites(text: str) -> set[str]:
    return set(re.findall(r"\b(global|island|metered|ship|zone)\b", text))


def assert_cli_warns_about(controller: Controller, *sites: str) -> None:
    for command in READS:
        notes = controller.ctl(command).err.splitlines()
        warnings = [line for line in notes if re.search("^note:|stale|missing", line)]
        assert sorted(site for line in warnings for site in find_sites(line)) == sorted(sites), (command, notes)
        assert len(warnings) == len(sites), (command, notes)
        age_count = sum(line.startswith("as of ") for line in notes)
        assert age_count <= 1 if sites else age_count == 1, (command, notes)


def assert_console_warns_about(fleet: Fleet, *sites: str) -> None:
    for name in LIST_PAGES:
        page = console_page(fleet, f"/domains/global/{name}").text
        warnings = re.findall(r'<p class="(?:notice warn|alert)"[^>]*>(.*?)</p>', page, re.DOTALL)
        assert find_sites(strip_tags(" ".join(warnings))) == set(sites), name
        assert len(warnings) == bool(sites), name
        assert ('id="stale-counts">' in page) == bool(sites), name
    assert ("*" in console_page(fleet, "/menu-counts?domain=global").text) == bool(sites)
    overview = console_page(fleet, "/").text
    assert ("may be missing" in overview) == bool(sites)
    assert find_sites(strip_tags(" ".join(re.findall(r'<p class="warn">(.*?)</p>', overview, re.DOTALL)))) == set(sites)
    assert overview.count('class="edge sync is-down"') == len(sites)


def add_sites_on_schedule(fleet: Fleet) -> tuple[Controller, Controller]:
    """Adds an air gap, a periodic zone and an opportunistic zone that are out of contact, and a connected zone.

    Returns the connected zone and the opportunistic zone.
    """
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    zone, metered, ship = map(fleet.add_controller, ("zone", "metered", "ship"))
    root.ctl("set authority island --sync manual --sync-frequency 2h")
    root.send_bundle(island)
    for name, controller in (("n1", root), ("z1", zone), ("m1", metered), ("s1", ship), ("i1", island)):
        fleet.add_node(name, controller)
    island.send_bundle(root)
    root.ctl("set authority metered --sync periodic --sync-frequency 2h")
    root.ctl("set authority ship --sync opportunistic --sync-frequency 2h")
    fleet.advance(seconds=20)
    fleet.partition(ship)
    fleet.partition(metered)
    fleet.advance(seconds=20)
    return zone, ship


def list_on_schedule(controller: Controller, *, ago_s: int = 0) -> list[str]:
    request = domain_pb2.ListDomainsRequest(as_of_time={"seconds": int(time.time()) - ago_s} if ago_s else None)
    return sorted(domain.id for domain in controller.api.ListDomains(request).domains if domain.on_schedule)


def find_warnings(controller: Controller, command: str) -> str:
    result = controller.ctl(command)
    return "\n".join(re.findall("^(?:note|warning): .*", result.out + result.err, re.MULTILINE))


def test_only_overdue_and_disconnected_sites_cause_warnings(fleet: Fleet) -> None:
    root, (zone, ship) = fleet.root, add_sites_on_schedule(fleet)
    root.ctl("create policy global/sip --config app:port=1 --soak-time 1d --wave 'lab: id = n1' --yes")
    fleet.advance(seconds=40)

    assert_cli_warns_about(root)
    assert_console_warns_about(fleet)
    assert re.search(r"\ns1 +ship +was LIVE 1m ago ", root.ctl("get nodes").out)
    assert root.node_ids("mode = LIVE") == ["n1", "z1"]
    assert "On schedule: island (data from 1m ago), metered (data from 1m ago), ship (data from 1m ago)." in strip_tags(
        console_page(fleet, "/domains/global/attention").text
    )
    assert console_page(fleet, "/menu-counts?domain=island").json() == {"nodes": "1"}
    for path in (ROLLOUT_PAGE, "/nodes/s1"):
        assert "notice warn" not in console_page(fleet, path).text
    assert "Updating wave 1 of 2" in console_page(fleet, ROLLOUT_PAGE).text
    status = root.ctl("rollout status global/sip")
    assert "\nUpdating wave 1 of 2" in status.out
    assert status.out.count(status.out.partition("RUNNING  ")[2].partition("\n")[0]) == 1
    assert "note:" not in status.err
    assert "as of 1m ago (waiting for the next sync with global)\n" in ship.ctl("get policies --domain global").err
    assert "May be stale" not in console_page(fleet, "/", at=ship).text

    fleet.partition(zone)
    fleet.advance(seconds=30)
    assert_cli_warns_about(root, "zone")
    assert_console_warns_about(fleet, "zone")
    assert "note:" not in root.ctl("get nodes --domain island").err
    overview = root.ctl("get overview --limit 1").out
    assert "zone has been disconnected" in overview
    assert " LIVE 1, was LIVE 4 " in overview
    assert re.search(r"\nglobal +UNKNOWN ", zone.ctl("get overview").out)
    assert "Not safe to advance yet" in console_page(fleet, ROLLOUT_PAGE).text
    assert find_sites(root.ctl("rollout status global/sip").err) == {"zone"}

    fleet.heal(zone)
    fleet.clock.block(seconds=5 * 3600)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    assert_cli_warns_about(root, "island", "metered", "ship")
    assert_console_warns_about(fleet, "island", "metered", "ship")
    assert "the sync with island is overdue (last sync 5h ago)" in root.ctl("get policies --domain island").err
    assert "note: global is out of sync" in ship.ctl("get policies --domain global").err
    assert not ship.api.GetSite(controller_pb2.GetSiteRequest()).between_syncs


def test_a_plan_shows_the_age_of_sites_on_schedule_and_warns_about_the_others(fleet: Fleet) -> None:
    root, (zone, _) = fleet.root, add_sites_on_schedule(fleet)
    fleet.partition(zone)
    fleet.advance(seconds=40)
    ages = "island (data from 1m ago), metered (data from 1m ago), ship (data from 1m ago); the change arrives"

    policy = "create policy global/sip --config app:port=1 --soak-time 1d --yes"
    for command in (f"{policy} --dry-run", policy, "create job global/restart --action 'restart app' --yes"):
        result = root.ctl(command)
        lines = (result.out + result.err).splitlines()
        assert sum(line.startswith(f"on schedule: {ages}") for line in lines) == 1, lines
        warnings = [line for line in lines if re.match("note:|warning:", line) and "is withheld from" not in line]
        assert [line.partition(": ")[2] for line in warnings] == ["zone cannot be reached"]
    assert root.ctl("create policy ship/sip --config app:port=1 --soak-time 1d --yes").err.count("1m ago") == 1

    document = "policy: {name: global/web, spec: {components: {web: {targetVersion: '2'}}}}"
    page = console_page(fleet, "/do/create-policy?domain=global", {"document": document}).text
    assert f'<p class="note verbatim">On schedule: {ages}' in page
    assert '<p class="notice warn verbatim">zone cannot be reached' in page


def test_an_opportunistic_zone_is_between_syncs_until_it_is_overdue(fleet: Fleet) -> None:
    root, (_, ship) = fleet.root, add_sites_on_schedule(fleet)
    root.ctl("create policy global/sip --config app:port=1 --soak-time 1d --wave 'lab: id = n1' --yes")
    fleet.advance(seconds=10)
    graph = "get graph controllers/ship-control --depth 1 --kind controller"

    assert re.search("ship-control .* BETWEEN_SYNCS ", root.ctl("get peers").out)
    assert re.search("global-control .* BETWEEN_SYNCS ", ship.ctl("get peers").out)
    assert "control OK" in root.ctl(graph).out
    status = root.ctl("rollout status global/sip").out
    assert "ship is between syncs" in status
    assert not re.search("cannot be reached|disconnected", status)
    assert not re.search("ship is disconnected|out of sync", console_page(fleet, "/nodes/s1").text)
    assert find_warnings(root, "rollout pause global/sip") == ""
    assert find_warnings(root, "command ping s1") == ""
    command_id = root.ctl("command ping s1").out.split()[1]
    assert '<p class="note">Waiting for' in console_page(fleet, f"/commands/{command_id}").text
    assert "may not sync for another 3h" in find_warnings(root, "command ping s1 --ttl 3h")

    fleet.clock.block(seconds=5 * 3600)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    assert re.search("ship-control .* DISCONNECTED ", root.ctl("get peers").out)
    assert re.search("global-control .* DISCONNECTED ", ship.ctl("get peers").out)
    assert "control DOWN" in root.ctl(graph).out
    assert "ship cannot be reached" in root.ctl("rollout status global/sip").out
    assert "domain ship is disconnected" in find_warnings(root, "rollout abort global/sip")
    assert "the controller of ship is unreachable" in find_warnings(root, "command ping s1")


def test_the_bundles_page_lists_a_command_until_its_result_arrives(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    fleet.add_node("i1", island)
    fleet.add_node("n1").stop()
    island.send_bundle(root)
    root.ctl("command ping i1 n1")

    def read_page() -> str:
        return strip_tags(console_page(fleet, "/domains/global/bundles").text)

    assert "island: 1 change waiting. Command ping has no result yet from i1, n1." in read_page()
    assert "ping" in root.ctl("get commands --domain island --open").out

    root.send_bundle(island)
    assert "1 exported and not yet confirmed. Command ping has no result yet from i1, n1." in read_page()

    fleet.advance(seconds=10)
    island.send_bundle(root)
    page = read_page()
    assert "island: no changes waiting." in page
    assert "Command ping" not in page


def test_a_command_that_waits_for_a_bundle_raises_no_alert(fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    fleet.add_node("i1", island)
    island.send_bundle(fleet.root)
    command_id = fleet.root.ctl("command ping i1").out.split()[1]

    assert '<p class="note">Waiting for' in console_page(fleet, f"/commands/{command_id}").text


def test_a_nested_site_is_judged_by_the_link_that_is_down(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("ship", region)
    fleet.add_user("bob", "viewer", "ship")
    root.ctl("set authority ship --sync opportunistic --sync-frequency 2h")
    fleet.advance(seconds=20)
    fleet.partition(region)
    fleet.advance(seconds=70)

    assert "note: global is out of sync" in region.ctl("get nodes").err
    assert "on schedule" not in root.ctl("federation status").out
    assert "ship has been disconnected" in root.ctl("get overview ship").out
    assert "ship is out of sync" in console_page(fleet, "/domains/ship/attention").text
    assert "waiting for the next sync" not in root.ctl("get nodes", user="bob").err
    for path in ("/domains/ship/attention", "/domains/ship"):
        page = strip_tags(console_page(fleet, path, user="bob").text)
        assert re.search("ship is out of sync|unreachable for 1m", page)
        assert "on schedule" not in page.lower()

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    root.ctl("set authority ship --sync continuous")
    root.ctl("set authority region --sync opportunistic --sync-frequency 2h")
    fleet.advance(seconds=30)
    fleet.partition(region)
    fleet.advance(seconds=70)

    assert "disconnected" not in root.ctl("get overview ship").out
    assert "has been disconnected" not in console_page(fleet, "/domains/ship").text
    assert "waiting for the next sync with ship" in root.ctl("get nodes --domain ship").err


def test_a_failed_link_is_not_excused_when_a_nearer_link_closes_as_planned(fleet: Fleet) -> None:
    root, ship = fleet.root, fleet.add_controller("ship", level="regional")
    deck, _ = fleet.add_controller("deck", ship), fleet.add_controller("bridge", ship)
    root.ctl("set authority ship --sync opportunistic --sync-frequency 2h")
    fleet.advance(seconds=20)
    fleet.partition(deck)
    fleet.advance(seconds=70)
    fleet.partition(ship)
    fleet.advance(seconds=70)

    status = root.ctl("federation status").out
    for text in (status, root.ctl("get overview").out, strip_tags(console_page(fleet, "/").text)):
        assert re.findall(r"(\w+) has been disconnected", text) == ["deck"]
    assert status.count("unreachable for") == 1
    assert re.findall(r"(\w+) is out of sync", root.ctl("get nodes").err) == ["deck"]
    assert "deck is out of sync" in console_page(fleet, "/domains/global/attention").text

    fleet.advance(seconds=30)
    assert re.findall(r"(\w+) had been disconnected", root.ctl("get overview --as-of 10s").out) == ["deck"]
    assert list_on_schedule(root) == list_on_schedule(root, ago_s=10) == ["bridge", "ship"]


@pytest.mark.parametrize(("deck_absent_s", "expected"), [(30, ["deck", "ship"]), (150, ["ship"])])
def test_a_link_behind_a_closed_one_is_judged_as_of_the_last_contact(
    fleet: Fleet, deck_absent_s: int, expected: list[str]
) -> None:
    root, ship = fleet.root, fleet.add_controller("ship", level="regional")
    deck = fleet.add_controller("deck", ship)
    root.ctl("set authority ship --sync opportunistic --sync-frequency 5m")
    root.ctl("set authority deck --sync opportunistic --sync-frequency 1m")
    fleet.advance(seconds=20)
    fleet.partition(deck)
    fleet.advance(seconds=deck_absent_s)
    fleet.partition(ship)

    fleet.clock.block(seconds=500)
    fleet.advance(seconds=20)
    assert list_on_schedule(root) == expected
    fleet.advance(seconds=90)
    assert list_on_schedule(root) == []


def test_a_later_sync_mode_excuses_no_failure(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.partition(zone)
    fleet.advance(seconds=60)

    root.ctl("set authority zone --sync periodic --sync-frequency 2h")
    assert "waiting for the next sync" not in root.ctl("get policies --domain zone").err
    assert list_on_schedule(root) == []
    root.ctl("set authority zone --sync opportunistic --sync-frequency 2h")
    assert list_on_schedule(root, ago_s=10) == []


def test_explaining_the_age_of_one_zone_reads_no_other_zones(fleet: Fleet) -> None:
    add_regions(fleet, regions=1, zones=10)

    with mock.patch("controller.features.domains.api.compose_domain", wraps=compose_domain) as compose:
        assert "z0003 is out of sync" in fleet.root.ctl("get nodes --domain z0003").err
        fleet.root.ctl("get nodes --domain z0004")
        assert "z0003 is out of sync" in console_page(fleet, "/domains/z0003/attention").text

    assert {call.args[1] for call in compose.call_args_list} <= {"global", "region-0", "z0003", "z0004"}
    assert compose.called


def test_a_user_with_roles_in_two_sites_is_told_about_an_outage_without_a_denied_request(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("z1", zone)
    for number in range(5):  # The controller names at most five domains.
        zone.ctl(f"create domain rack-{number} --parent zone")
    root.ctl("create domain lab --parent global")
    root.ctl("create role-binding lab --role viewer --member user:bob")
    fleet.add_user("bob", "viewer", "zone")
    fleet.partition(zone)
    fleet.advance(seconds=30)

    for command in ("get nodes --domain zone", "get policies --domain zone"):
        assert "note: zone is out of sync" in root.ctl(command, user="bob").err
    for path in ("/nodes/z1", "/domains/zone/nodes", "/domains/zone/attention", "/domains/zone/policies"):
        assert console_page(fleet, path, user="bob").is_success
    fleet.advance(seconds=5)
    assert "DENIED" not in root.ctl("get audit").out
