"""Console pages are accurate for every user on every controller."""

import csv
import html
import re

import httpx
import pytest

from controller.features.attention.catalogue import KINDS
from souverix.console.display import enum_label
from souverix.console.lists import PAGE_SIZE
from souverix.console.pages.attention import next_step_link
from souverix.v1 import attention_pb2, audit_pb2, command_pb2, conflict_pb2, node_pb2
from tests.process.console.consoles import visible_text
from tests.process.console.stage import (
    ADMIN,
    BUOY,
    CRANE,
    FLAW,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    MINE_ADMIN,
    NODE,
    REGION,
    RELAY,
    SICK,
    TOP,
    VIEWER,
    SampleFederation,
)
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

NODES = f"/domains/{HARBOUR}/nodes"

HERE = f"/domains/{HARBOUR}"


# The first screen.


@pytest.mark.parametrize("user", [ADMIN, MINE_ADMIN])
def test_disconnected_site_opens_on_its_own_domain(stage: SampleFederation, user: str) -> None:
    page = stage.person(user, MINE).read("/")
    assert f"{MINE} is autonomous. All {stage.count(at=MINE)} nodes are live." in page
    assert f"{MINE} is disconnected from {REGION}" in page
    assert "may change policies" in page
    assert f"Link to {MINE}" not in stage.http(user, MINE).get("/").text


def test_site_indicates_that_its_fleet_view_is_partial(stage: SampleFederation) -> None:
    assert "these numbers are incomplete" in stage.person(ADMIN, MINE).read(f"/domains/{TOP}")


def test_partitioned_nodes_are_healthy_only_where_they_are_reachable(stage: SampleFederation) -> None:
    assert "healthy 0 " in stage.person().read(f"/domains/{MINE}")
    assert "healthy 0 " not in stage.person(MINE_ADMIN).read("/")


def test_connected_zone_with_an_unknown_backlog_is_not_shown_as_in_sync(stage: SampleFederation) -> None:
    page = stage.person(HARBOUR_ADMIN, REGION).read("/")
    assert "has yet to send to this controller are not included" in page
    assert "in sync" not in page


# The graph.


@pytest.mark.parametrize("at", [TOP, REGION, HARBOUR])
def test_zone_administrator_sees_relay_failure_impact_but_no_sibling_zones(stage: SampleFederation, at: str) -> None:
    text = stage.person(HARBOUR_ADMIN, at).read(f"/domains/{HARBOUR}?selected=nodes/{RELAY}")
    assert re.search(rf"Control would be lost for 1 node \w+ behind {RELAY}", text)
    assert "Traffic that leaves your domain is hidden" in text
    assert MINE not in text


def test_partitioned_nodes_are_unknown_upstream_and_current_locally(stage: SampleFederation) -> None:
    above, site = (stage.person(MINE_ADMIN, at).read(f"/domains/{MINE}") for at in (TOP, MINE))
    for page in (above, site):
        assert f"disconnected {MINE} local authority" in re.sub(r"[↓↑] \d+ queued ", "", page)
    assert "sbc last known" in above
    assert "sbc last known" not in site
    assert f"only part of {TOP}" in stage.person(at=MINE).read(f"/domains/{TOP}")


def test_the_command_line_shows_the_same_groups(stage: SampleFederation) -> None:
    output = stage.ctl(HARBOUR_ADMIN, TOP)("get", "graph", HARBOUR, "--grouped").out
    assert re.search(rf"groups/{HARBOUR}/{RELAY}/\S*  GROUP  1 node\s", output)


# Nodes, and the search.


def nodes_on(page: str) -> list[str]:
    return re.findall(r'<th scope="row"><a href="/nodes/([^"]*)"', page)


def test_the_worst_nodes_come_first(stage: SampleFederation) -> None:
    shown = nodes_on(stage.http(HARBOUR_ADMIN).get(NODES).text)
    assert shown.index(BUOY) < shown.index(SICK) < shown.index(NODE) < shown.index(RELAY)


@pytest.mark.parametrize("node", [BUOY, f"{MINE}-n1"])
def test_data_from_an_unreachable_node_shows_its_age(stage: SampleFederation, node: str) -> None:
    for page in (f"/domains/{TOP}/nodes?filter=id={node}", f"/nodes/{node}"):
        shown = stage.person(ADMIN).read(page)
        drift = "(in spec|out of date|drifting)"
        # A row that has the age of its site does not repeat it.
        if not re.search(rf"was . live [<\d ]+m ago was (ok|degraded) {drift} \(last report\)", shown):
            assert re.search(r"was (ok|degraded) [<\d ]+m ago", shown)
            assert re.search(rf"{drift} \(report [<\d ]+m old\)", shown)
        # A timeline entry has its own age.
        assert not re.search(r"(?<!was)(?<!ago drift) (ok|in spec) (?!\((last )?report)", shown)


def test_node_card_shows_only_rollouts_that_select_the_node(stage: SampleFederation) -> None:
    person = stage.person(HARBOUR_ADMIN)
    assert re.search(f"Waiting: {REGION}/codecs|{REGION}/codecs has not been rolled", person.read(f"/nodes/{NODE}"))
    assert not re.search("selects this node|codecs", person.read(f"/nodes/{RELAY}"))


def test_the_history_of_a_node_goes_back_to_its_registration(stage: SampleFederation) -> None:
    shown = stage.person(HARBOUR_ADMIN).read(f"/nodes/{SICK}/history")
    assert shown.index("quarantined: its disk") < shown.index("node registered")


def test_the_card_has_labels_tags_relay_contact_and_hardware(stage: SampleFederation) -> None:
    shown = stage.person(HARBOUR_ADMIN).read(f"/nodes/{CRANE}")
    for fact in ("Labels site=quay", "Tags outdoor", f"Relay {RELAY}", "contact < 1m ago", "Memory"):
        assert fact in shown


@pytest.mark.parametrize(
    ("text", "link"),
    [
        ("CRANE", f"/nodes/{CRANE}"),
        ("Site=Quay", f"/nodes/{BUOY}"),
        ("OutDoor", f"/domains/{HARBOUR}/policies/outdoor"),
        ("Recal", f"/domains/{HARBOUR}/jobs/recalibrate"),
        ("Codecs", f"/domains/{HARBOUR}/rollouts/north.codecs"),
        ("OpenSSL", f"/domains/{HARBOUR}/software?purl=OpenSSL"),
    ],
)
def test_search_ignores_case(stage: SampleFederation, text: str, link: str) -> None:
    assert f'{link}"' in stage.http(HARBOUR_ADMIN).get("/find", params={"q": text}).text


@pytest.mark.parametrize("text", ["mine", '" OR id:* OR id="', "\\"])
def test_search_excludes_other_zones_and_does_not_accept_filters(stage: SampleFederation, text: str) -> None:
    page = stage.http(HARBOUR_ADMIN, TOP).get("/find", params={"q": text})
    assert "No results found" in visible_text(page)


@pytest.mark.parametrize("page", ["nodes?filter=a b", "software?purl=a b"])
def test_invalid_query_is_preserved_in_the_form(stage: SampleFederation, page: str) -> None:
    shown = stage.http(HARBOUR_ADMIN).get(f"/domains/{HARBOUR}/{page}").text
    assert 'value="a b"' in shown
    assert 'class="error' in shown


# Attention, conflicts, the audit log, and what holds for all lists.


def links(page: httpx.Response, text: str) -> list[httpx.URL]:
    found = re.findall(rf'href="([^"]*)"[^>]*>{text}<', page.text)
    return [page.url.join(html.unescape(href)) for href in found]


def rows_of(export: httpx.Response) -> list[dict[str, str]]:
    assert export.headers["content-type"].startswith("text/csv"), export.url
    return list(csv.DictReader(export.content.decode("utf-8-sig").splitlines(keepends=True)))


def test_every_attention_kind_has_a_location_and_a_working_action_link(stage: SampleFederation) -> None:
    call = stage.client(HARBOUR_ADMIN).call
    resources = {
        "command unsuccessful": call(command_pb2.ListCommandsRequest(domain=HARBOUR)).commands[0].name,
        "conflict open": call(conflict_pb2.ListConflictsRequest(domain=HARBOUR)).conflicts[0].name,
        "rollout blocked": "jobs/recalibrate",
        "policy degraded": "policies/clocks",
        "enforced policy paused": "policies/clocks",
        "secret restored": "policies/clocks",
        "zone patch obsolete": "policies/clocks",
        "values hidden": "policies/clocks",
    }
    addresses = set()
    for kind in KINDS.values():
        assert "here" in kind.title.format(id="here", domain="here").split()
        item = attention_pb2.AttentionItem(kind=kind.number, domain=HARBOUR)
        name, is_of_nodes = enum_label(item, "kind"), kind.group_title.startswith("{count} nodes")
        item.resource = f"nodes/{SICK}" if is_of_nodes else resources.get(name, HERE[1:])
        addresses.add(next_step_link(item, HERE).url)
        item.examples.extend([item.resource] * 2)
        item.resource, item.next_step = HERE[1:], kind.group_next_step.format(domain=HARBOUR)
        addresses.add(next_step_link(item, HERE).url)
    browser = stage.http(HARBOUR_ADMIN)
    for address in addresses:
        # A form without its node asks the controller nothing, and so leaves no rejection in the audit log.
        page = browser.get(re.sub(r"\?name=.*", "", address))
        assert page.status_code == 200, address
        assert "/do/" in address or ' aria-invalid="true"' not in page.text, address


def test_audit_log_pages_and_export_include_every_entry(stage: SampleFederation) -> None:
    browser = stage.http(ADMIN)
    request = audit_pb2.ListAuditEntriesRequest(outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED)
    entries = stage.client().fetch_all(request).entries
    pages = [browser.get(f"/domains/{TOP}/audit?outcome=allowed")]
    while following := links(pages[-1], "Next page"):
        pages.append(browser.get(following[0]))
    rows = rows_of(browser.get(links(pages[-1], "Export as CSV")[0]))
    # Entries from other tests may still be replicating upstream.
    assert PAGE_SIZE < len(entries) <= sum(page.text.count("<tr>") - 1 for page in pages) <= len(rows)
    assert {row["Outcome"] for row in rows} == {"allowed"}
    times = [row["Time"] for row in rows]
    assert times == sorted(times, reverse=True)


def test_audit_entry_shows_old_value_new_value_and_reason(stage: SampleFederation) -> None:
    text = stage.person(HARBOUR_ADMIN).read(f"{HERE}/audit?resource={SICK}&who={ADMIN}")
    assert "phase active → quarantined" in text
    assert "its disk reports errors" in text


def test_audit_action_is_searchable_by_its_display_text(stage: SampleFederation) -> None:
    text = stage.person(HARBOUR_ADMIN).read(f"{HERE}/audit?action=node key pinned&resource={SICK}")
    assert f"node key pinned node {SICK}" in text


def test_invalid_audit_filter_is_preserved_in_its_field(stage: SampleFederation) -> None:
    page = stage.http(HARBOUR_ADMIN).get(f"{HERE}/audit?resource=nobody")
    assert re.search(r'value="nobody"[^>]*aria-invalid', page.text)
    assert "Resource not found" in page.text


def test_conflict_confirmation_shows_the_kept_and_discarded_values(stage: SampleFederation) -> None:
    browser = stage.http(HARBOUR_ADMIN)
    page = browser.get(f"{HERE}/conflicts")
    assert f"{HARBOUR}-control won because it was written later" in page.text
    for button, fates in (
        ("Keep", "will be kept will be discarded"),
        ("Restore", "will be discarded will be restored"),
    ):
        asked = browser.get(links(page, f"{button} this value")[-1])
        assert set(re.findall("<mark>(.*?)<", asked.text)) == {"11", "36"}
        assert fates in visible_text(asked)


@pytest.mark.parametrize("page", ["audit", "outages", "attention", "conflicts"])
def test_viewer_sees_which_features_need_more_permissions(stage: SampleFederation, page: str) -> None:
    assert "you need the" in stage.person(VIEWER).read(f"{HERE}/{page}")


@pytest.mark.parametrize(
    "page",
    [
        "nodes",
        "attention",
        "rollouts",
        "policies",
        "enrollments",
        "conflicts",
        "role-bindings",
        "outages",
        "tokens",
        "relationships",
        "commands",
        f"commands?node={NODE}",
    ],
)
def test_list_total_matches_the_exported_row_count(stage: SampleFederation, page: str) -> None:
    browser = stage.http(HARBOUR_ADMIN)

    def agree() -> bool:
        """A list can change between the page and its export."""
        shown = browser.get(f"{HERE}/{page}")
        totals = re.findall(r'class="pager".*?data-figure="total[^>]*>(\d+)', shown.text, re.DOTALL)
        assert totals
        exports = map(browser.get, links(shown, "Export as CSV"))
        return totals == [str(len(rows_of(export))) for export in exports]

    wait_until(agree, "as many rows as the page tells")


# These change the federation, so they come last.


def test_disconnected_site_shows_its_autonomous_decisions(stage: SampleFederation) -> None:
    stage.run(f"create policy {MINE}/alone --node-tag none --config app:a=b --reason storm", MINE)
    stage.run(f"delete policy {MINE}/alone --yes", MINE)
    text = stage.person(MINE_ADMIN).read(f"/domains/{MINE}/outages")
    assert "Incomplete: the outage is ongoing" in text
    assert re.search("create policy alone .* storm", text)


def test_nodes_running_a_package_are_listed_separately_from_unknown_nodes(stage: SampleFederation) -> None:
    page, http = f"/domains/{HARBOUR}/software?purl=openssl", stage.http(HARBOUR_ADMIN)
    stage.run(f"create node boxed --domain {HARBOUR}", HARBOUR)
    wait_until(lambda: "boxed" in http.get(f"{page}&show=unknown").text, "the new node")
    running, unknown = (set(nodes_on(http.get(page + tab).text)) for tab in ("", "&show=unknown"))
    stage.client(HARBOUR_ADMIN).call(node_pb2.DeleteNodeRequest(name="nodes/boxed"))
    assert NODE in running - unknown
    assert "boxed" in unknown - running


def test_the_next_page_and_the_export_keep_filter_and_order(stage: SampleFederation) -> None:
    client, http = stage.client(HARBOUR_ADMIN), stage.http(HARBOUR_ADMIN)
    ids = [f"spare-{number:02}" for number in range(51, 0, -1)] + ["spare"]
    spec = node_pb2.NodeSpec(labels={"shelf": "Évora"})
    items = [node_pb2.CreateNodeRequest(node_id=other_identifier, spec=spec) for other_identifier in ids]
    client.call(node_pb2.BatchCreateNodesRequest(items=items))
    try:
        # A list does not wait long for new nodes.
        wait_until(lambda: stage.count('search:"éVO"', HARBOUR) == len(ids), "the new nodes")
        assert "this exact name: spare" in visible_text(http.get("/find?q=Spare"))
        first = http.get(NODES, params={"filter": 'search:"éVO"', "order": "id desc"}).text
        second, export = (
            http.get(NODES + html.unescape(re.findall(f'href="([^"]*)">{link}', first)[0])).text
            for link in ("Next page", "Export as CSV")
        )
    finally:
        for identifier in ids:
            client.call(node_pb2.DeleteNodeRequest(name=f"nodes/{identifier}"))
    assert nodes_on(first) + nodes_on(second) == ids
    assert [row["Node"] for row in csv.DictReader(export.removeprefix("\ufeff").splitlines())] == ids


def test_user_with_two_zones_gets_links_to_both_but_not_to_their_parent(stage: SampleFederation) -> None:
    for zone in ("east", "west"):
        stage.run(f"create domain {zone} --parent {TOP}")
        stage.run(f"create role-binding {zone}/tom --role viewer --member user:tom")
    page = stage.http("tom", TOP).get("/").text
    for zone in ("east", "west"):
        stage.run(f"delete role-binding {zone}/tom")
        stage.run(f"delete domain {zone}")
        assert f">{zone}</option>" in page
    assert f">{TOP}</option>" not in page
    assert f'href="/domains/{TOP}' not in page


def test_a_vulnerability_is_found_and_shown_with_its_exemption(stage: SampleFederation) -> None:
    http, page = stage.http(HARBOUR_ADMIN), f"/domains/{HARBOUR}/vulnerabilities"
    for address in (page, f"{page}?node={NODE}", f"/find?q={FLAW}"):
        assert f'{page}/{FLAW}"' in http.get(address).text
    assert "no feed for Debian" in visible_text(http.get(page))
    assert NODE in nodes_on(http.get(f"/domains/{HARBOUR}/software?purl={FLAW.lower()}").text)
    assert "not found in the controller's advisory feeds" in visible_text(http.get(f"{page}/CVE-2099-9"))

    why = f"--vulnerability {FLAW} --duration 1d --reason 'no port is open'"
    stage.run(f"create exemption {HARBOUR}/closed {why}", HARBOUR)
    usual, whole, one = (visible_text(http.get(page + query)) for query in ("", "?show=all", f"/{FLAW}"))
    output = stage.ctl(HARBOUR_ADMIN)("get", "vulnerabilities", "--suppressed").out
    stage.run(f"delete exemption {HARBOUR}/closed", HARBOUR)
    assert "1 suppressed" in usual
    assert FLAW not in usual
    assert FLAW in whole
    assert "no port is open" in one
    assert "no port is open" in output


def test_trust_chain_without_a_tpm_is_not_shown_as_hardware_backed(stage: SampleFederation) -> None:
    http = stage.http(HARBOUR_ADMIN)
    text = visible_text(http.get(f"/nodes/{NODE}")).lower()
    assert "self-reported" in text
    assert "unverified" in text
    assert "hardware-verified" not in text


def test_a_conflicted_policy_links_to_its_conflict(stage: SampleFederation) -> None:
    page = stage.http(HARBOUR_ADMIN).get(f"{HERE}/policies").text
    assert f'href="{HERE}/conflicts"><span class="badge bad">in conflict' in page
