"""The console says only what the controller has evidence for, in situations that invite a wrong conclusion."""

import re
from datetime import timedelta

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.fleet.fleet import ROOT, Fleet
from tests.fleet.node_config import config_file
from tests.fleet.sites import Sites
from tests.release.console.in_process import assert_accessible, expect_visible_text, open_console, open_details

pytestmark = pytest.mark.timeout(300)


def preview_edit(console: Page, policy: str, old: str, new: str) -> None:
    """Replaces text in the policy editor, and previews the result."""
    console.goto(f"/do/edit-policy?name={policy}")
    editor = console.get_by_label("Policy YAML")
    editor.fill(editor.input_value().replace(old, new))
    with console.expect_event("load"):
        console.get_by_role("button", name="Preview").click()


def test_why_tells_the_desired_version_from_the_one_after_a_rollback(
    fleet: Fleet, console: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites(fleet, monkeypatch)
    daemon = sites.add_node("n1")
    sites.push("2.0-bad", None)
    sites.wait_until(lambda: daemon.versions == ["2.0-bad", "1.0"])
    sites.wait(30)

    console.goto("/nodes/n1")
    console.get_by_role("row", name="sip version").get_by_role("link", name="why?").click()
    expect_visible_text(console.locator("h1"), "Value origin sip version")
    expect_visible_text(console.locator("main"), r"The desired value for n1 is 2.0-bad. The node reports 1.0\.")
    assert_accessible(console)

    fleet.partition(daemon.host)
    fleet.advance(seconds=300)
    console.reload()
    expect_visible_text(console.locator("main"), r"As of \dm ago, the node reported 1.0\.")


def test_why_names_the_author_of_the_field_and_links_to_the_policy(fleet: Fleet, console: Page) -> None:
    fleet.add_node("n1")
    alice, bob = (fleet.add_user(name, "domain-admin") for name in ("alice", "bob"))
    fleet.root.ctl("create policy global/radio --config app:channel=6 --yes", user=alice)
    fleet.advance(seconds=600)
    fleet.root.ctl("set policy global/radio --priority 1 --yes", user=bob)
    fleet.advance(seconds=10)

    console.goto("/nodes/n1/why?field=components.app.configuration.channel")
    expect_visible_text(console.locator("main"), r"is 6\. The node reports 6\. ")
    row = console.get_by_role("row", name="decides")
    expect_visible_text(row, "10m user:alice", "channel=6")
    expect(row).not_to_contain_text(re.compile("bob|priority"))
    row.get_by_role("link", name="radio").click()
    expect(console.locator("h1")).to_contain_text("radio")


def test_an_outage_shows_which_changes_were_confirmed_or_overruled(fleet: Fleet, console: Page) -> None:
    zone = fleet.add_controller("zone")
    zone.ctl("create policy zone/radio --config app:channel=1 --yes")
    fleet.advance(seconds=15)
    fleet.partition(zone)
    fleet.advance(seconds=120)
    zone.ctl("set policy zone/radio --config app:channel=6 --yes")
    fleet.root.ctl("set policy zone/radio --config app:channel=11 --yes")
    fleet.root.ctl("set policy zone/radio --config app:power=20 --yes")
    rows = console.locator(".entries tbody tr")

    console.goto("/domains/zone/outages")
    expect(rows.locator(".badge")).to_have_text(["unconfirmed"] * 2)

    fleet.heal(zone)
    fleet.advance(seconds=120)
    console.reload()
    expect(rows.filter(has_text="unconfirmed")).to_have_count(0)
    expect(rows.filter(has_text="app:power").locator(".badge")).to_have_text("confirmed")
    expect(rows.filter(has_text="→ 11").locator(".badge")).to_have_text("overruled")
    expect(rows.filter(has_text="→ 6").locator(".badge")).to_have_count(0)
    assert_accessible(console)
    rows.get_by_role("link", name="View conflict").click()
    expect(console.locator("main")).to_contain_text("radio")


def test_a_notice_names_the_site_that_is_disconnected(fleet: Fleet, console: Page) -> None:
    island = fleet.add_controller("island")
    island.ctl("create policy island/radio --config app:channel=1 --yes")
    fleet.advance(seconds=15)
    fleet.partition(island)
    fleet.advance(seconds=120)

    preview_edit(console, "island/radio", "channel: 1", "channel: 6")
    console.locator("button[name=previewed]").click()
    notice = console.get_by_role("status")
    expect(notice).to_contain_text("unconfirmed until it reaches the master-of-record of island")
    expect(notice).not_to_contain_text("this site")


def test_a_plan_estimates_a_duration_only_from_earlier_updates(
    fleet: Fleet, console: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites(fleet, monkeypatch)
    daemon = sites.add_node("n1")
    sites.start({"soakTime": "2s"})

    preview_edit(console, "global/sip", "1.0", "2.0")
    expect_visible_text(console.locator(".review"), "1 node to update. The duration is unknown")

    sites.push("2.0", {"soakTime": "2s"})
    sites.wait_until(lambda: daemon.version == "2.0" and sites.get_state() == "COMPLETED", step_s=10)
    preview_edit(console, "global/sip", "2.0", "3.0")
    expect_visible_text(console.locator(".review"), r"the rollout takes about \d+s ")


def test_a_software_search_says_for_which_packages_its_range_is_invalid(fleet: Fleet, console: Page) -> None:
    fleet.add_node("n1")
    main = console.locator("main")

    console.goto(f"/domains/{ROOT}/software?purl=openssl&versions=>>3")
    expect_visible_text(main, r">>3 is invalid except for these package types: deb\.", "a version that matches >>3")
    assert_accessible(console)

    for package, versions in (("pkg:pypi/django", ">>3"), ("openssl", ">>>3")):
        console.goto(f"/domains/{ROOT}/software?purl={package}&versions={versions}")
        expect(main.get_by_role("alert")).to_contain_text(">>")
        expect(main).not_to_contain_text("run this package")


def test_the_policy_editor_does_not_rewrite_a_number(fleet: Fleet, console: Page) -> None:
    fleet.root.ctl("create policy global/radio --config app:api=1 --yes")

    preview_edit(console, "global/radio", "api: 1", "api: 1.10")
    expect(console.locator("main")).to_contain_text("1.10 would be stored as the number 1.1; quote it")
    expect(console.locator("button[name=previewed]")).to_have_count(0)


def test_a_tab_narrows_the_typed_filter(fleet: Fleet, console: Page) -> None:
    for node in ("n1", "n2", "n3"):
        fleet.root.ctl(f"create node {node} --domain {ROOT}")
    fleet.add_node("n4")
    typed = "id = n1 OR id = n4"

    console.goto(f"/domains/{ROOT}/nodes")
    console.get_by_label("Filter").fill(typed)
    console.get_by_role("button", name="Apply").click()
    expect(console.locator("h1")).to_contain_text("2 nodes")
    console.locator(".tabs").get_by_role("link", name="Not live").click()
    expect(console.locator("h1")).to_contain_text("1 node ")
    expect(console.get_by_label("Filter")).to_have_value(typed)
    assert_accessible(console)
    open_details(console, "Actions for all matching nodes").get_by_role("link", name="Ping").click()
    expect(console.locator(".subject")).to_contain_text(f"({typed}) AND (mode != live)")


def test_a_past_view_has_seconds_and_leads_to_the_current_origin(fleet: Fleet, console: Page) -> None:
    fleet.add_node("n1")
    fleet.advance(seconds=120)
    at = fleet.root.node("n1").create_time.ToDatetime() + timedelta(minutes=1)

    console.goto("/nodes/n1")
    console.get_by_role("button", name="View past state").click()
    console.get_by_label("View state as of").fill(f"{at:%Y-%m-%dT%H:%M}:17")
    console.get_by_role("button", name="Show").click()
    expect(console.get_by_role("status")).to_contain_text(f"{at:%H:%M}:17 UTC")
    console.get_by_role("link", name="origin of the current value").click()
    expect(console.locator("h1")).to_contain_text("Value origin")


def test_drift_keeps_its_age_and_its_snooze_after_an_unrelated_edit(fleet: Fleet, console: Page) -> None:
    host = fleet.add_node("n1")
    fleet.root.ctl("create policy global/radio --config app:channel=6 --yes")
    fleet.advance(seconds=300)
    config_file(host, "app").write_text('{"channel": 1}')
    fleet.record_reports(host, count=1)
    fleet.advance(seconds=13 * 60)
    fleet.root.ctl("set policy global/radio --priority 1 --yes")
    fleet.advance(seconds=15)

    console.goto("/nodes/n1?kind=drift")
    expect_visible_text(console.locator("#timeline li").first, "differs: components.app.configuration.channel")
    items_url = f"/domains/{ROOT}/attention?kind=node-drift"
    console.goto(items_url)
    item = console.locator("main li", has_text="n1 differs")
    expect_visible_text(item, "for 13m")

    item.get_by_role("link", name="Snooze").click()
    console.get_by_label("Reason").fill("after the shift")
    console.get_by_role("button", name="Snooze").click()
    expect(console.get_by_text("No items of this kind")).to_be_visible()
    fleet.root.ctl("set policy global/radio --priority 2 --yes")
    fleet.advance(seconds=60)
    console.goto(items_url)
    expect(console.get_by_text("No items of this kind")).to_be_visible()
    console.get_by_role("link", name="Acknowledged or snoozed").click()
    expect_visible_text(item, "snoozed")


def test_a_command_result_counts_as_waiting_for_the_next_bundle(browser: Browser, fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    fleet.add_node("n1", island)
    fleet.advance(seconds=15)
    island.send_bundle(fleet.root)
    fleet.root.ctl("command ping n1")
    fleet.root.send_bundle(island)
    fleet.advance(seconds=15)

    with open_console(browser, fleet, island.admin, at=island) as console:
        console.goto("/domains/island/bundles")
        expect_visible_text(console.locator("main"), "reports or other automatic events waiting")
        island.send_bundle(fleet.root)
        console.reload()
        expect_visible_text(console.locator("main"), "no changes waiting")
