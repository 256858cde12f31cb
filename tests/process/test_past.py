"""After a cut has healed and its conflict is settled, the controller above still tells what it knew in between."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

from controller.rpc.past import MAX_PAST_NODES
from souverix.v1 import node_pb2
from tests.process.console.consoles import showing
from tests.process.ctl import Ctl
from tools.lab.clients import PRINCIPAL, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy, linked_zone
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, ZONE = "global", "edge-zone-a1"

#: Short, so that a cut shows at once.
CONNECTIVITY = "[connectivity]\nautonomous_after_s = 1.0\n"


@pytest.fixture
def link_and_federation(tmp_path: Path) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    with linked_zone(tmp_path, TOP, ZONE, CONNECTIVITY) as running:
        yield running


def listed(ctl: Ctl, *arguments: str) -> list[Any]:
    """The items of a list about the zone, as the top knows it."""
    reply = ctl(*arguments, "--domain", ZONE, "-o", "json").json
    return next((found for found in reply.values() if isinstance(found, list)), [])


def moment() -> str:
    """A time between two changes."""
    at = datetime.now(UTC) + timedelta(milliseconds=10)
    wait_until(lambda: datetime.now(UTC) > at + timedelta(milliseconds=10), "a later time")
    now = at.isoformat(timespec="milliseconds")
    return now.removesuffix("+00:00")


def test_the_past_of_a_cut_is_told_after_it(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    link, federation = link_and_federation
    ctl = Ctl(federation.server(TOP))
    by_mode = ("get", "nodes", "--count-by", "mode")
    conflicts = ("get", "conflicts", "--open")

    def modes(*arguments: str) -> list[str]:
        return [each.get("value", "") for each in listed(ctl, *by_mode, *arguments)]

    def kinds(*arguments: str) -> set[str]:
        return {each["kind"] for each in listed(ctl, "get", "attention", *arguments)}

    with Clients(federation.address(TOP)) as top, Clients(federation.address(ZONE)) as zone:
        federation.start_agent(ZONE, "n1")
        wait_until(lambda: modes() == ["LIVE"], "the node live at the top")
        zone.create_policy(ZONE, "p", "v1")
        top.wait_for_policy(ZONE, "p", "v1")
        link.cut()
        zone.update_policy(ZONE, "p", "by-the-zone")
        wait_until(lambda: modes() == [""], "the node unknown at the top")
        wait_until(lambda: "ATTENTION_KIND_CONTROLLER_CUT_OFF" in _all_kinds(ctl), "the cut")
        top.update_policy(ZONE, "p", "by-the-top")
        during = moment()
        link.heal()
        wait_until(lambda: listed(ctl, *conflicts), "the conflict")
        wait_until(lambda: modes() == ["LIVE"], "the node live again at the top")
        [conflict] = listed(ctl, *conflicts)
        wait_until(
            lambda: "ATTENTION_KIND_CONFLICT_OPEN" in kinds(), "the conflict needs attention"
        )
        wait_until(lambda: "ATTENTION_KIND_CONTROLLER_CUT_OFF" not in _all_kinds(ctl), "no cut")
        after = moment()
        ctl("set", "conflict", conflict["name"], "--winner", f"{TOP}-control")
        wait_until(lambda: not listed(ctl, *conflicts), "the end of the conflict")

    assert modes("--as-of", during) == [""]
    assert modes("--as-of", after) == ["LIVE"]
    assert "ATTENTION_KIND_CONTROLLER_CUT_OFF" in _all_kinds(ctl, "--as-of", during)
    assert "ATTENTION_KIND_CONTROLLER_CUT_OFF" not in _all_kinds(ctl, "--as-of", after)
    assert listed(ctl, *conflicts, "--as-of", during) == []
    assert listed(ctl, *conflicts, "--as-of", after) == [conflict]
    assert "ATTENTION_KIND_CONFLICT_OPEN" in kinds("--as-of", after)
    with (
        showing(ctl) as address,
        httpx.Client(follow_redirects=True, timeout=DEADLINE_S) as browser,
    ):
        browser.get(address)
        page = f"{address.partition('?')[0]}domains/{TOP}/graph"
        drawn = [browser.get(page, params={"at": at}).text for at in (during, after)]
    assert [re.findall(r'"line is-([a-z]+) sync"', each) for each in drawn] == [
        ["down"],
        ["healthy"],
    ]


def _all_kinds(ctl: Ctl, *arguments: str) -> set[str]:
    reply = ctl("get", "attention", "--domain", TOP, "--subtree", *arguments, "-o", "json").json
    return {each["kind"] for each in reply.get("items", [])}


def test_a_fleet_that_is_too_large_to_be_read_back_leads_to_its_domains(tmp_path: Path) -> None:
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_all()
        ctl = Ctl(federation.server(TOP))
        ctl("create", "domain", "small", "--parent", TOP)
        with Clients(federation.address(TOP)) as top:
            for first in range(0, MAX_PAST_NODES + 1, 500):
                names = (f"n{number}" for number in range(first, first + 500))
                items = [node_pb2.CreateNodeRequest(node_id=name) for name in names]
                request = node_pb2.BatchCreateNodesRequest(items=items)
                top.stub.BatchCreateNodes(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
        then = moment()
        with (
            showing(ctl) as address,
            httpx.Client(follow_redirects=True, timeout=DEADLINE_S) as browser,
        ):
            browser.get(address)
            for page in ("", f"domains/{TOP}/nodes"):
                page = f"{address.partition('?')[0]}{page}"
                found = browser.get(page, params={"at": then})
                assert f"more than {MAX_PAST_NODES} nodes" in found.text
                assert '<a href="/domains/small?at=' in found.text
            small = browser.get(f"{address.partition('?')[0]}domains/small", params={"at": then})
            assert "0 nodes" in re.sub(r"<[^>]+>", "", small.text)
