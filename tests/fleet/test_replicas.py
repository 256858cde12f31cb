"""Replica status in the CLI and the console, and finding the leader. Failures need etcd: see the process tests."""

from __future__ import annotations

import re

import pytest

from federation.sync.backoff import Backoff
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas


def test_a_single_replica_is_up_and_tolerates_no_failure(fleet: Fleet) -> None:
    summary = "1 of 1 replica up, fault tolerance 0"
    listed = fleet.root.ctl("get replicas")
    assert re.search(r"r1 +yes +UP", listed.out)
    assert summary in listed.err
    assert summary in fleet.root.ctl("federation status").out

    assert 'href="/replicas"' in console_page(fleet, "/").text
    page = console_page(fleet, "/replicas").text
    assert "Fault tolerance 0" in page
    assert "unreachable" not in page.partition("<h1>")[2]
    assert re.search(r"r1 \(leader\).*>up<", page)


def test_a_child_that_reaches_a_standby_tries_the_leader_without_backoff(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_logs_between_replicas(monkeypatch)
    zone = fleet.add_controller("zone")
    zone.stop()
    fleet.root.ctl("create policy global/sip --config app:port=5060 --yes")
    # The backoff is at its maximum, as after a long outage.
    monkeypatch.setattr(Backoff, "delay_ms", lambda backoff, *_: backoff.maximum_ms)

    with fail_over_to_standby(fleet.root) as standby:
        zone.configure({"parent.addresses": [standby, fleet.root.address]})
        zone.start()
        fleet.advance(seconds=5)

        assert "sip" in zone.ctl("get policies").out
