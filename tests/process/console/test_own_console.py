"""The console shows a real controller's fleet, and changes it only after a confirmation."""

import html
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import httpx
import pytest

from souverix.v1 import domain_pb2
from tests.process.console.consoles import (
    form_fields,
    http_client,
    open_user_console,
    run_console,
    visible_text,
    wait_for_update,
)
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, wait_until

TOP = "global"
ROLLOUT = f"{TOP}/gateway"
ROLLOUT_PAGE = f"/domains/{TOP}/rollouts/gateway"


@dataclass
class ConsoleHarness:
    federation: LocalFederation
    ctl: Ctl
    #: The address with the key.
    address: str

    @contextmanager
    def browser(self) -> Iterator[httpx.Client]:
        """A browser that has opened the address."""
        with http_client(self.address) as browser:
            browser.get(self.address)
            yield browser

    def state(self) -> str:
        shown = self.ctl("get", "rollout", ROLLOUT, "-o", "json").json["rollout"]
        return str(shown.get("state", "")).removeprefix("ROLLOUT_STATE_")


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleHarness]:
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, TOP)
        for node in ("n1", "n2"):
            ctl("create", "node", node)
        ctl("create", "policy", f"{TOP}/base", "--version", "app=2.0")
        ctl("create", "policy", ROLLOUT, "--config", "app:port=1", "--wave", "50%")
        with run_console(ctl) as address:
            yield ConsoleHarness(federation, ctl, address)


def test_access_requires_the_console_key(harness: ConsoleHarness) -> None:
    host = harness.address.partition("?")[0]
    get = partial(httpx.get, timeout=DEADLINE_S)
    assert get(host).status_code == 403
    assert get(f"{host}live").status_code == 403
    assert get(host, headers={"Host": "example.org"}).status_code == 400
    opened = get(harness.address)
    assert opened.headers["location"] == "/"
    assert "HttpOnly" in opened.headers["set-cookie"]
    assert "SameSite=strict" in opened.headers["set-cookie"]


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        ("/", "2 nodes"),
        (f"/domains/{TOP}?selected=domains/{TOP}", f"is the master-of-record for {TOP}"),
        (f"/domains/{TOP}?selected=domains/{TOP}", "Conflict strategy"),
        (f"/domains/{TOP}?selected=domains/{TOP}", "last write wins"),
        (f"/domains/{TOP}/nodes?filter=id+%3D+n1", "1 node in"),
        (f"/domains/{TOP}/nodes?by=mode", "Nodes by connectivity"),
        (f"/domains/{TOP}/attention", "Needs attention"),
        (f"/domains/{TOP}/conflicts", "No open conflicts"),
        (f"/domains/{TOP}?selected=nodes/n1", "View node"),
        (f"/domains/{TOP}/software", "Find the nodes that run a package"),
        (f"/domains/{TOP}/software?purl=pkg:deb/debian/openssl", "The status is unknown for 2"),
        (ROLLOUT_PAGE, "Available actions"),
        ("/nodes/n1", "Desired and actual"),
        ("/nodes/n1/why?field=target_version", "base"),
        ("/find?q=n2", "n2"),
        ("/find?q=n", "n2"),
        ("/find?q=1", "n1"),
    ],
)
def test_every_page_renders_without_javascript(harness: ConsoleHarness, page: str, expected: str) -> None:
    with harness.browser() as browser:
        shown = browser.get(page)
    assert shown.status_code == 200
    assert expected in re.sub(r"<[^>]+>", "", shown.text)
    assert "unsafe" not in shown.headers["content-security-policy"]


def test_totals_link_to_the_counted_nodes(harness: ConsoleHarness) -> None:
    with harness.browser() as browser:
        page = browser.get(f"/domains/{TOP}/nodes?by=id&filter=id+!=+n2")
        assert "cannot group by" in page.text
        page = browser.get(f"/domains/{TOP}/nodes?by=component_type&filter=id+!=+n2")
        link = re.search(r'<a href="([^"]*)">unknown</a>', page.text)
        assert link is not None
        counted = browser.get(str(page.url.join(html.unescape(link[1]))))
    assert "1 node in" in re.sub(r"<[^>]+>", "", counted.text)


def test_links_in_a_historical_view_preserve_its_timestamp(harness: ConsoleHarness) -> None:
    harness.ctl("create", "node", "gone")
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    wait_until(lambda: datetime.now(UTC) > at, "the next second, since pages show whole ones")
    then = f"{at:%Y-%m-%dT%H:%M:%S}"
    harness.ctl("delete", "node", "gone")
    shown: dict[str, str] = {}
    with harness.browser() as browser:
        links = {"/": f"/?at={then}"}
        while left := links.keys() - shown.keys():
            path = left.pop()
            page = browser.get(links[path])
            assert page.status_code == 200, page.url
            assert f"Viewing historical state as of {at.day} {at:%b %Y, %H:%M}" in page.text, page.url
            assert "/do/" not in page.text
            shown[path] = page.text
            found = re.findall(r'<a (?!class="(?:now|theme|skip)")[^>]*href="([^"]*)"', page.text)
            for link in (page.url.join(html.unescape(href)) for href in found):
                links.setdefault(link.path, str(link))
        assert "3 nodes" in re.sub(r"<[^>]+>", "", shown[f"/domains/{TOP}/nodes"])
        assert "can only show the current state" in shown[f"/domains/{TOP}/software"]
        assert "/nodes/gone" in shown
        assert "/nodes/gone?at=" in browser.get("/find", params={"q": "gone", "at": then}).text
        assert browser.get("/nodes/gone").status_code == 404


def test_historical_view_indicates_unavailable_data(harness: ConsoleHarness) -> None:
    with harness.browser() as browser:
        page = browser.get(f"/domains/{TOP}/attention?at=2001-01-01T00:00")
    assert page.status_code == 404
    assert "event log starts after the requested time" in page.text
    assert f'<a class="now" href="/domains/{TOP}/attention">Back to live view</a>' in page.text


def test_invalid_url_shows_an_explanation(harness: ConsoleHarness) -> None:
    with harness.browser() as browser:
        assert browser.get("/nodes/nobody").status_code == 404
        assert browser.get("/nodes/n1?at=yesterday").status_code == 400
        assert browser.get("/nodes/n1?at=2100-01-01T00:00").status_code == 400
        assert browser.get("/find?q=n1?at=yesterday").status_code == 200
        assert "Cannot perform this action" in browser.get("/do/pause-rollout").text
        wait_for_update(browser, "/nodes/n1?at=yesterday", "is not a valid time")


def test_an_open_page_shows_a_change(harness: ConsoleHarness) -> None:
    with harness.browser() as browser:
        assert "2.7" not in wait_for_update(browser, "/nodes/n1", "Desired and actual")
        harness.ctl("set", "desired-state", "n1", "--version", "app=2.7")
        wait_for_update(browser, "/nodes/n1", "2.7")


def test_action_runs_only_after_confirmation(harness: ConsoleHarness) -> None:
    wait_until(lambda: harness.state() == "RUNNING", "the rollout")
    form = {"name": f"domains/{TOP}/policies/gateway", "back": ROLLOUT_PAGE}
    with harness.browser() as browser:
        asked = browser.get("/do/pause-rollout", params=form)
        assert "Stops starting new node updates" in asked.text
        form = form_fields(asked)
        browser.post("/do/pause-rollout", data={**form, "token": "wrong"})
        assert harness.state() == "RUNNING"
        done = browser.post("/do/pause-rollout", data=form)
        assert done.url.path == ROLLOUT_PAGE
        assert 'role="status"' in done.text
        assert 'role="status"' not in browser.get(ROLLOUT_PAGE).text
    wait_until(partial(_is_paused, harness), "the pause")
    rejection = {**form, "name": "domains/nowhere/policies/gateway"}
    with harness.browser() as browser:
        assert "Cannot perform this action" in browser.get("/do/pause-rollout", params=rejection).text


def _is_paused(harness: ConsoleHarness) -> bool:
    return harness.state() == "PAUSED"


def test_page_reports_an_unreachable_controller_and_shows_last_known_data(tmp_path: Path) -> None:
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, TOP, SOUVERIX_RETRY_FOR="1s")
        with run_console(ctl) as address:
            opened = ConsoleHarness(federation, ctl, address).browser()
            with opened as browser:
                wait_for_update(browser, "/", "Get started")
                federation.processes[f"{TOP}/r1"].stop()
                assert "Get started" in wait_for_update(browser, "/", "controller is unavailable")


def test_large_heat_map_is_paginated_and_complete(harness: ConsoleHarness) -> None:
    with harness.federation.client(TOP) as client:
        for parent, names in ((TOP, ["hub"]), ("hub", [f"spoke-{n}" for n in range(12)])):
            for name in names:
                client.call(domain_pb2.CreateDomainRequest(domain_id=name, spec={"parent": parent}))
    with harness.browser() as browser:
        assert "Domains 1 to 10 of 14" in visible_text(browser.get("/"))
        assert browser.get("/?export=page").text.count("spoke-") == 12
        page = browser.get("/?below=directly").text
    heat_map = page.partition('<details class="heat-map" open>')[2].partition("</details>")[0]
    assert "/domains/hub" in heat_map
    assert "/domains/spoke-1" not in heat_map


@pytest.mark.parametrize(
    ("form", "reason"),
    [
        (f"add-node?domain={TOP}&node=My+Pump", "Node name 'My Pump' is not a valid ID"),
        ("approve-enrollment", "Nothing is selected"),
        (
            f"create-job?domain={TOP}&id=r&action=restart&filter=n1",
            "Node filter This is invalid: invalid filter at position 1: unknown field 'n1'",
        ),
    ],
)
def test_form_explains_common_mistakes_inline(harness: ConsoleHarness, form: str, reason: str) -> None:
    with harness.browser() as browser:
        assert reason in visible_text(browser.get(f"/do/{form}"))


def test_a_plaintext_controller_explains_why_it_cannot_add_a_node(tmp_path: Path) -> None:
    plans = [DomainPlan(TOP, log="sqlite")]
    with LocalFederation(tmp_path, plans, setup=Setup.PLAINTEXT) as federation:
        federation.start_all()
        with open_user_console(Ctl.at(federation, TOP)) as person:
            shown = person.ask("add-node", domain=TOP)
    assert f"The controller for domain {TOP} has no CA" in shown
