"""The query benchmarks send valid requests."""

from __future__ import annotations

from pathlib import Path

from tools.benchmarks import queries
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]


def test_each_query_is_timed(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, PLANS, setup=Setup.PLAINTEXT) as federation:
        federation.start_all()
        address, pages = federation.address(ROOT), len(queries.FILTERS)
        assert len(queries.overview_latencies(address, 3)) == 3
        assert [latency_s > 0 for latency_s in queries.filtered_page_latencies(address, pages)] == [True] * pages
