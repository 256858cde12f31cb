"""Finding nodes, and what the pages say about them."""

from __future__ import annotations

import csv
import html
import re

import pytest

from souverix.v1 import node_pb2
from tests.console.consoles import text_of
from tests.console.stage import (
    ADMIN,
    BUOY,
    CRANE,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    NODE,
    RELAY,
    SICK,
    TOP,
    Stage,
)

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

NODES = f"/domains/{HARBOUR}/nodes"


def nodes_on(page: str) -> list[str]:
    return re.findall(r'<th scope="row"><a href="/nodes/([^"]*)"', page)


def test_the_worst_nodes_come_first(stage: Stage) -> None:
    shown = nodes_on(stage.http(HARBOUR_ADMIN).get(NODES).text)
    assert shown.index(BUOY) < shown.index(SICK) < shown.index(NODE) < shown.index(RELAY)


def test_the_next_page_and_the_export_keep_filter_and_order(stage: Stage) -> None:
    client, http = stage.client(HARBOUR_ADMIN), stage.http(HARBOUR_ADMIN)
    ids = [f"spare-{number:02}" for number in range(51, 0, -1)] + ["spare"]
    spec = node_pb2.NodeSpec(labels={"shelf": "Évora"})
    items = [node_pb2.CreateNodeRequest(node_id=each, spec=spec) for each in ids]
    client.call(node_pb2.BatchCreateNodesRequest(items=items))
    try:
        assert "exactly this name: spare" in text_of(http.get("/find?q=Spare"))
        first = http.get(NODES, params={"filter": 'search:"éVO"', "order": "id desc"}).text
        second, export = (
            http.get(NODES + html.unescape(re.findall(f'href="([^"]*)">{link}', first)[0])).text
            for link in ("Next page", "Export as CSV")
        )
    finally:
        for each in ids:
            client.call(node_pb2.DeleteNodeRequest(name=f"nodes/{each}"))
    assert nodes_on(first) + nodes_on(second) == ids
    assert [row["Node"] for row in csv.DictReader(export.splitlines())] == ids


@pytest.mark.parametrize("node", [BUOY, f"{MINE}-n1"])
def test_what_an_unheard_node_has_reported_has_its_age(stage: Stage, node: str) -> None:
    for page in (f"/domains/{TOP}/nodes?filter=id={node}", f"/nodes/{node}"):
        shown = stage.person(ADMIN).read(page)
        assert len(re.findall(r"was (ok|degraded|in spec|drifting) [<\d ]+m ago", shown)) >= 2
        assert not re.search(r"(?<!was) (ok|in spec) ", shown)


def test_a_card_speaks_only_of_rollouts_that_select_its_node(stage: Stage) -> None:
    person = stage.person(HARBOUR_ADMIN)
    assert "rollout selects this node" in person.read(f"/nodes/{NODE}")
    assert not re.search("selects this node|codecs", person.read(f"/nodes/{RELAY}"))


def test_the_history_of_a_node_goes_back_to_its_registration(stage: Stage) -> None:
    shown = stage.person(HARBOUR_ADMIN).read(f"/nodes/{SICK}/history")
    assert shown.index("quarantined: its disk") < shown.index("it was registered")


def test_the_card_has_labels_tags_relay_contact_and_hardware(stage: Stage) -> None:
    shown = stage.person(HARBOUR_ADMIN).read(f"/nodes/{CRANE}")
    for fact in (
        "Labels site=quay",
        "Tags outdoor",
        f"Relay {RELAY}",
        "contact < 1m ago",
        "Memory",
    ):
        assert fact in shown


@pytest.mark.parametrize(
    ("text", "link"),
    [
        ("CRANE", f"/nodes/{CRANE}"),
        ("Site=Quay", f"/nodes/{BUOY}"),
        ("OutDoor", f"/domains/{HARBOUR}/policies/outdoor"),
        ("Recal", f"/domains/{HARBOUR}/rollouts/recalibrate"),
        ("Codecs", f"/domains/{HARBOUR}/rollouts/north.codecs"),
        ("OpenSSL", f"/domains/{HARBOUR}/software?purl=OpenSSL"),
    ],
)
def test_search_ignores_case(stage: Stage, text: str, link: str) -> None:
    assert f'{link}"' in stage.http(HARBOUR_ADMIN).get("/find", params={"q": text}).text


@pytest.mark.parametrize("text", ["mine", '" OR id:* OR id="', "\\"])
def test_search_finds_nothing_in_other_zones_and_takes_no_filter(stage: Stage, text: str) -> None:
    page = stage.http(HARBOUR_ADMIN, TOP).get("/find", params={"q": text})
    assert "Nothing was found" in text_of(page)


def test_nodes_that_run_a_package_are_apart_from_those_not_known(stage: Stage) -> None:
    page, http = f"/domains/{HARBOUR}/software?purl=openssl", stage.http(HARBOUR_ADMIN)
    stage.run(f"create node boxed --domain {HARBOUR}", HARBOUR)
    running, unknown = (set(nodes_on(http.get(page + tab).text)) for tab in ("", "&show=unknown"))
    stage.client(HARBOUR_ADMIN).call(node_pb2.DeleteNodeRequest(name="nodes/boxed"))
    assert NODE in running - unknown
    assert "boxed" in unknown - running


@pytest.mark.parametrize("page", ["nodes?filter=a b", "software?purl=a b"])
def test_a_wrong_question_stays_in_its_form(stage: Stage, page: str) -> None:
    shown = stage.http(HARBOUR_ADMIN).get(f"/domains/{HARBOUR}/{page}").text
    assert 'value="a b"' in shown
    assert 'class="error' in shown
