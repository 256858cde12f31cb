"""A zone that is cut off falls behind. This is measured, kept through a restart, and shown in the console."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from souverix.v1 import domain_pb2
from tests.forked_programs import CONSTANTS
from tests.process.console.consoles import showing
from tests.process.ctl import Ctl
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.link_proxy import LinkProxy, linked_zone
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, ZONE = "global", "edge-zone-a1"


@pytest.fixture
def link_and_federation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    monkeypatch.setitem(CONSTANTS, "controller.features.domains.lag_recorder.POLL_INTERVAL_S", 0.5)
    with linked_zone(tmp_path, TOP, ZONE) as running:
        yield running


def _present(top: Clients) -> domain_pb2.DomainLag | None:
    """Returns the last measurement."""
    request = domain_pb2.GetDomainRequest(
        name=f"domains/{ZONE}", view=domain_pb2.DOMAIN_VIEW_SUMMARY
    )
    domain = top.stub.GetDomain(request, timeout=DEADLINE_S).domain
    return domain.lag if domain.HasField("lag") else None


def _largest(top: Clients) -> tuple[int, int]:
    """Returns the largest values of the last hour."""
    request = domain_pb2.GetDomainLagRequest(domain=ZONE)
    points = top.stub.GetDomainLag(request, timeout=DEADLINE_S).points
    return (
        max((point.behind.seconds for point in points), default=0),
        max((point.waiting_events for point in points), default=0),
    )


def test_a_zone_that_is_cut_off_falls_behind_and_a_restart_keeps_what_was_measured(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    link, federation = link_and_federation
    with Clients(federation.address(TOP)) as top:
        measured = wait_until(lambda: _present(top), "the first measurement")
        link.cut()
        for number in range(3):
            top.create_policy(TOP, f"p{number}", "v1")
        wait_until(lambda: _largest(top)[1] >= 3, "the backlog")
        before = _largest(top)
        for number in range(3, 9):
            top.create_policy(TOP, f"p{number}", "v1")
        wait_until(lambda: _largest(top) >= (before[0] + 1, before[1] + 6), "the growing backlog")
        present = wait_until(lambda: _present(top), "a measurement")
        assert present is not None
        assert measured is not None
        assert present.behind.seconds > measured.behind.seconds
        kept = _largest(top)
    _check_console(Ctl(federation.server(TOP)))

    federation.processes[f"{TOP}/r1"].stop()
    federation.start_controller(TOP)
    federation.wait_for_master(TOP)
    with Clients(federation.address(TOP)) as top:
        wait_until(lambda: _largest(top) >= kept, "the points from before the restart")
        link.heal()
        wait_until(lambda: (now := _present(top)) and not now.waiting_events, "both are in sync")


def _check_console(ctl: Ctl) -> None:
    with showing(ctl) as address:
        host = address.partition("?")[0]
        with httpx.Client(base_url=host, follow_redirects=True, timeout=DEADLINE_S) as browser:
            browser.get(address)
            fleet = _text(browser.get("/").text)
            assert re.search(r"(behind|unreachable for [^\n]+)\s+\d+ events? pending", fleet)
            page = browser.get(f"/domains/{ZONE}?window=hour").text
            assert "Events that wait here for the domain" in page
            assert re.search(r"<title>[^<]+ UTC: \d+s</title>", page)
            assert "UTC: not known</title>" in page  # The time before the federation was started.
            assert browser.get(f"/domains/{ZONE}?window=century").status_code == 400


def _text(html: str) -> str:
    return re.sub(r"<[^>]+>", "", html)
