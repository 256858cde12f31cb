"""The console's domain picker, breadcrumb and menu, and the hints that guide a new user."""

import re

import httpx
import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet


@pytest.fixture
def tree(fleet: Fleet) -> Fleet:
    """A fleet with one region that contains the zones east and west, with one node in each zone."""
    fleet.root.ctl("create domain region --parent global")
    for zone in ("east", "west"):
        fleet.root.ctl(f"create domain {zone} --parent region")
        fleet.root.ctl(f"create node {zone}-1 --domain {zone}")
    fleet.advance(seconds=5)
    return fleet


def linked_domains(page: httpx.Response, landmark: str) -> list[str]:
    """Returns the domains that a navigation landmark links to, without duplicates."""
    html = page.text.partition(f'aria-label="{landmark}"')[2].partition("</nav>")[0]
    return list(dict.fromkeys(re.findall(r'href="/domains/([\w-]+)', html)))


@pytest.mark.parametrize(
    ("selected", "menu"), [("", "global"), ("region", "region"), ("west", "east"), ("deleted", "global")]
)
def test_opening_a_node_keeps_a_selection_that_contains_it(tree: Fleet, selected: str, menu: str) -> None:
    page = console_page(tree, "/nodes/east-1", selected_domain=selected)

    assert set(re.findall(r'href="/domains/(\w+)[^"]*" aria-describedby="count', page.text)) == {menu}
    assert f"<option selected>{menu}<" in page.text
    assert linked_domains(page, "Breadcrumb") == ["global", "region", "east"]


@pytest.mark.parametrize(("entry", "path"), [("/nodes", "/domains/west/nodes"), ("/find", "/domains/west")])
def test_domain_picker_preserves_the_current_menu_section(tree: Fleet, entry: str, path: str) -> None:
    assert console_page(tree, f"/select-domain?select=west&entry={entry}").url.path == path


@pytest.mark.parametrize(("selected", "menu"), [("west", "east"), ("deleted", "global")])
def test_domains_beyond_the_picker_limit_are_loaded_on_demand(
    tree: Fleet, monkeypatch: pytest.MonkeyPatch, selected: str, menu: str
) -> None:
    monkeypatch.setattr("souverix.console.navigation.MAX_LISTED_DOMAINS", 2)
    tree.root.ctl("create domain unrelated --parent region")

    page = console_page(tree, "/nodes/east-1", selected_domain=selected)

    assert f'<input id="domain-picker" name="select" value="{menu}"' in page.text
    assert linked_domains(page, "Breadcrumb") == ["global", "region", "east"]
    assert "unrelated" not in page.text


@pytest.mark.parametrize("picker_limit", [2, 100])
def test_the_menu_follows_a_link_to_a_zone_and_leads_back_up(
    tree: Fleet, monkeypatch: pytest.MonkeyPatch, picker_limit: int
) -> None:
    monkeypatch.setattr("souverix.console.navigation.MAX_LISTED_DOMAINS", picker_limit)

    page = console_page(tree, "/domains/west/attention", selected_domain="global")

    assert linked_domains(page, "Menu") == ["region", "west"]
    assert re.findall(r'id="count-nodes"><[^>]+>(\d+)', page.text) == ["1"]
    assert 'href="/domains/region/attention">Up to region<' in page.text
    assert linked_domains(console_page(tree, "/", selected_domain="west"), "Menu") == ["global"]


def test_a_zone_user_sees_no_other_domain(tree: Fleet) -> None:
    user = tree.add_user("eva", "viewer", "east")

    page = console_page(tree, "/nodes/east-1", user=user, selected_domain="west")

    assert linked_domains(page, "Menu") == linked_domains(page, "Breadcrumb") == ["east"]
    assert "<option" not in page.text
    assert console_page(tree, "/menu-counts?domain=east", user=user).json()["nodes"] == "1"
    assert console_page(tree, "/menu-counts?domain=west", user=user).json() == {}


def test_the_menu_counts_the_selected_subtree(tree: Fleet) -> None:
    page = console_page(tree, "/nodes/east-1", selected_domain="region")

    assert re.findall(r'id="count-nodes"><[^>]+>(\d+)', page.text) == ["2"]


def test_a_zone_user_sees_only_the_policies_that_the_zone_inherits(tree: Fleet) -> None:
    tree.root.ctl("create policy global/baseline --config app:port=1 --yes")
    tree.root.ctl("create policy west/sibling --config app:port=2 --yes")
    tree.root.ctl("create policy global/core --node-tag core --config app:port=3 --yes")
    user = tree.add_user("eva", "viewer", "east")

    admin_page = console_page(tree, "/domains/east/policies").text
    user_page = console_page(tree, "/domains/east/policies", user=user).text

    link = re.compile(r'href="/domains/(\w+)/policies/(\w+)"')
    assert link.findall(admin_page) == [("global", "baseline"), ("global", "core")]
    assert link.findall(user_page) == [("global", "baseline")]
    assert console_page(tree, "/domains/global/policies/baseline", user=user).is_success
    assert not console_page(tree, "/domains/global/policies/core", user=user).is_success


def test_granting_access_leads_to_a_working_user_token(fleet: Fleet) -> None:
    form = "/do/create-role-binding?domain=global&member=user:bob&role=operator"
    binding = console_page(fleet, form, {"role": "operator"}).text
    assert "Operator role for user:bob</h1>" in binding
    assert "Create token for bob" in binding

    result = console_page(fleet, "/do/create-user-token?user=bob", {}).text
    fleet.ctl("--context", "bob", "auth", "join", re.findall(r"<pre>(\S+)</pre>", result)[0])

    assert "<title>global " in console_page(fleet, "/", user="bob").text


@pytest.mark.parametrize(
    ("url", "suggestion"),
    [
        ("/domains/global/nodes?filter=site=depot", "labels.site"),
        ("/domains/global/nodes?filter=verson=1", "version or labels.verson"),
        ("/do/create-job?domain=global&id=j&action=restart&filter=site=depot", "labels.site"),
        ("/do/create-policy?domain=global&id=p&version=a=1&wave=site=depot", "labels.site"),
    ],
)
def test_an_unknown_filter_field_gets_a_suggestion(fleet: Fleet, url: str, suggestion: str) -> None:
    (error,) = re.findall(r'class="error[^>]*>([^<]*)', console_page(fleet, url).text)

    assert error.rstrip(".").endswith(f"; try {suggestion}")


def test_the_policy_form_offers_known_versions(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --version sip=2.0 --yes")

    assert "sip</dt><dd><code>2.0<" in console_page(fleet, "/do/create-policy?domain=global").text


def test_the_root_shows_a_disconnected_zone_as_an_outage_with_unknown_drift(fleet: Fleet) -> None:
    def drift_cells() -> set[str]:
        return set(re.findall(r'"heat note">([^<]*)', console_page(fleet, "/domains/zone").text))

    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=30)
    assert drift_cells() == {"none"}

    fleet.partition(zone)
    fleet.advance(seconds=400)

    assert drift_cells() == {"unknown"}
    assert re.search(r"/domains/zone/outages\?by=.*ongoing", console_page(fleet, "/domains/global/outages").text)


def test_the_audit_log_shows_seconds(tree: Fleet) -> None:
    assert re.search(r"\d\d:\d\d:\d\d UTC</time>", console_page(tree, "/domains/east/audit").text)


def test_a_user_with_two_zones_can_pick_either(tree: Fleet) -> None:
    user = tree.add_user("eva", "viewer", "east")
    tree.root.ctl("create role-binding west --role viewer --member user:eva")

    page = console_page(tree, "/", user=user)

    assert re.findall(r">(\w+)</option>", page.text) == ["east", "west"]


def test_version_suggestions_cover_exactly_the_users_zones(tree: Fleet) -> None:
    user = tree.add_user("eva", "viewer", "east")
    tree.root.ctl("create role-binding west --role viewer --member user:eva")
    for domain in ("region", "east", "west"):
        tree.root.ctl(f"create policy {domain}/sip --version sip={domain} --yes")

    page = console_page(tree, "/do/create-policy?domain=east", user=user)

    assert re.findall("sip</dt><dd><code>([^<]+)", page.text) == ["east, west"]


def test_menu_counts_are_unknown_for_a_disconnected_zone(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=30)
    assert console_page(fleet, "/menu-counts?domain=zone").json()["nodes"] == "1"

    fleet.partition(zone)
    fleet.advance(seconds=400)

    page = console_page(fleet, "/domains/zone")
    assert re.findall(r'id="count-(\w+)">\?', page.text) == ["nodes", "enrollments", "conflicts"]


def test_menu_marks_counts_that_include_a_disconnected_subdomain(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.advance(seconds=30)
    assert console_page(fleet, "/menu-counts?domain=global").json()["nodes"] == "1"
    assert 'id="stale-counts" hidden>' in console_page(fleet, "/").text

    fleet.partition(zone)
    fleet.advance(seconds=400)

    counts = console_page(fleet, "/menu-counts?domain=global").json()
    assert (counts["nodes"], counts["enrollments"], counts["conflicts"]) == ("1*", "0*", "0*")
    page = console_page(fleet, "/").text
    assert re.search(r'id="count-nodes"><[^>]+>1</span>\*', page)
    assert 'id="stale-counts">' in page


def test_recent_outages_indicate_gaps_in_a_site_history(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.add_controller("zone", region)
    fleet.advance(seconds=30)
    assert "Incomplete" not in console_page(fleet, "/domains/global/outages").text

    fleet.partition(region)
    fleet.advance(seconds=400)

    page = console_page(fleet, "/domains/global/outages").text
    assert "Incomplete for zone: recent outages may be missing" in page


def test_delete_is_not_offered_for_a_domain_that_has_a_controller(fleet: Fleet) -> None:
    fleet.add_controller("zone")
    fleet.root.ctl("create domain lab --parent global")

    page = console_page(fleet, "/domains/global/domains").text

    assert "delete-domain?name=domains%2Flab" in page
    assert "delete-domain?name=domains%2Fzone" not in page


def test_an_edited_url_gets_a_readable_error_page(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.partition(zone)
    fleet.advance(seconds=120)

    for path, status, text in (
        ("/domains/zone/outages?by=yesterday", 400, "the URL has an invalid parameter"),
        ("/domains/zone/nodes?at=yesterday", 400, "is not a valid time"),
        ("/domains/zone/nodes?tab=other", 400, "the URL has an invalid tab"),
        ("/no/such/page", 404, "Go to overview"),
    ):
        page = console_page(fleet, path)
        assert (page.status_code, text in page.text) == (status, True), path
        assert "Content-Security-Policy" in page.headers
