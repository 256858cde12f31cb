"""Attention, conflicts, the audit log, outages and deliveries; and what holds for all lists."""

from __future__ import annotations

import csv
import html
import re

import httpx
import pytest

from controller.features.attention.catalogue import KINDS
from souverix.console.display import label
from souverix.console.lists import PAGE_SIZE
from souverix.console.pages.attention import STEPS, step_of
from souverix.v1 import attention_pb2, audit_pb2, command_pb2, conflict_pb2
from tests.console.consoles import text_of
from tests.console.stage import (
    ADMIN,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    MINE_ADMIN,
    NODE,
    SICK,
    TOP,
    VIEWER,
    Stage,
)

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

HERE = f"/domains/{HARBOUR}"


def links(page: httpx.Response, text: str) -> list[httpx.URL]:
    found = re.findall(rf'href="([^"]*)"[^>]*>{text}<', page.text)
    return [page.url.join(html.unescape(each)) for each in found]


def rows_of(export: httpx.Response) -> list[dict[str, str]]:
    assert export.headers["content-type"].startswith("text/csv"), export.url
    return list(csv.DictReader(export.text.splitlines(keepends=True)))


def test_each_kind_of_item_says_where_and_has_a_next_step_that_opens(stage: Stage) -> None:
    call = stage.client(HARBOUR_ADMIN).call
    resources = {
        "command unsuccessful": call(command_pb2.ListCommandsRequest(domain=HARBOUR))
        .commands[0]
        .name,
        "conflict open": call(conflict_pb2.ListConflictsRequest(domain=HARBOUR)).conflicts[0].name,
        "rollout held": "rollouts/recalibrate",
    }
    addresses, names = set(), set()
    for kind in KINDS.values():
        assert "here" in kind.title.format(id="here", domain="here").split()
        item = attention_pb2.AttentionItem(kind=kind.number, domain=HARBOUR)
        name, is_of_nodes = label(item, "kind"), kind.group.startswith("{count} nodes")
        assert is_of_nodes or name in STEPS, f"{name} has no button"
        names.add(name)
        item.resource = f"nodes/{SICK}" if is_of_nodes else resources.get(name, HERE[1:])
        addresses.add(step_of(item, HERE).address)
        item.examples.extend([item.resource] * 2)
        item.resource, item.next_step = HERE[1:], kind.group_step.format(domain=HARBOUR)
        addresses.add(step_of(item, HERE).address)
    assert names >= STEPS.keys()
    browser = stage.http(HARBOUR_ADMIN)
    for address in addresses:
        # A form without its node asks the controller nothing, and so leaves no refusal in the audit log.
        page = browser.get(re.sub(r"\?name=.*", "", address))
        assert page.status_code == 200, address
        assert "/do/" in address or ' aria-invalid="true"' not in page.text, address


def test_the_pages_of_the_audit_log_and_its_export_have_every_entry(stage: Stage) -> None:
    browser = stage.http(ADMIN)
    request = audit_pb2.ListAuditEntriesRequest(outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED)
    entries = stage.client().fetch_all(request).entries
    pages = [browser.get(f"/domains/{TOP}/audit?outcome=done")]
    while following := links(pages[-1], "Next page"):
        pages.append(browser.get(following[0]))
    rows = rows_of(browser.get(links(pages[-1], "Export as CSV")[0]))
    # Entries of other tests can still be on their way up.
    assert (
        PAGE_SIZE < len(entries) <= sum(page.text.count("<tr>") - 1 for page in pages) <= len(rows)
    )
    assert {row["Outcome"] for row in rows} == {"done"}
    times = [row["Time"] for row in rows]
    assert times == sorted(times, reverse=True)


def test_an_entry_says_from_what_to_what_and_why(stage: Stage) -> None:
    text = stage.person(HARBOUR_ADMIN).read(f"{HERE}/audit?resource={SICK}&who={ADMIN}")
    assert "phase active → quarantined" in text
    assert "its disk reports errors" in text


def test_an_action_is_found_by_the_words_that_show_it(stage: Stage) -> None:
    text = stage.person(HARBOUR_ADMIN).read(f"{HERE}/audit?action=node key pinned&resource={SICK}")
    assert f"node key pinned node {SICK}" in text


def test_a_wrong_filter_of_the_audit_log_stays_in_its_field(stage: Stage) -> None:
    page = stage.http(HARBOUR_ADMIN).get(f"{HERE}/audit?resource=nobody")
    assert re.search(r'value="nobody"[^>]*aria-invalid', page.text)
    assert "Nothing here has this name" in page.text


def test_the_confirmation_of_a_conflict_shows_what_stays_and_what_goes(stage: Stage) -> None:
    browser = stage.http(HARBOUR_ADMIN)
    page = browser.get(f"{HERE}/conflicts")
    assert f"{HARBOUR}-control won because it was written later" in page.text
    for button, fates in (("Keep", "is kept is dropped"), ("Restore", "is dropped is restored")):
        asked = browser.get(links(page, f"{button} this value")[-1])
        assert set(re.findall("<mark>(.*?)<", asked.text)) == {"11", "36", "17"}
        assert fates in text_of(asked)


def test_a_site_that_is_cut_off_reads_what_it_has_decided_alone(stage: Stage) -> None:
    stage.run(f"create policy {MINE}/alone --node-tag none --config a=b --reason storm", MINE)
    stage.run(f"delete policy {MINE}/alone --yes", MINE)
    text = stage.person(MINE_ADMIN).read(f"/domains/{MINE}/outages")
    assert "Incomplete: the outage has not ended" in text
    assert re.search("create policy alone .* storm", text)


@pytest.mark.parametrize("page", ["audit", "outages", "attention", "conflicts"])
def test_a_viewer_is_told_what_needs_more_rights(stage: Stage, page: str) -> None:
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
def test_a_list_tells_its_total_and_exports_as_many_rows(stage: Stage, page: str) -> None:
    browser = stage.http(HARBOUR_ADMIN)
    shown = browser.get(f"{HERE}/{page}")
    totals = re.findall(r'class="pager".*?data-figure="total[^>]*>(\d+)', shown.text, re.DOTALL)
    assert totals
    assert totals == [
        str(len(rows_of(browser.get(each)))) for each in links(shown, "Export as CSV")
    ]
