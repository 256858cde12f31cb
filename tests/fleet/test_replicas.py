"""The CLI and the console show replica liveness and fault tolerance. Failures need etcd: see the process tests."""

from __future__ import annotations

import re

from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet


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
