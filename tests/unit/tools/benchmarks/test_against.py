from __future__ import annotations

from pathlib import Path

import pytest

from tools.benchmarks import against


def test_all_metrics_of_both_builds_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    now = against.Run(3.0, 1.0, "s", {"lost_links": 0, "live": 10, "new": 1})
    before = against.Run(0.0, 2.0, "s", {"lost_links": 0, "live": 2, "old": 4})
    monkeypatch.setattr(against, "run", lambda _, build: now if build == against.ROOT else before)

    compared = against.compare("zone", Path("earlier"), pairs=1)

    assert compared["ratio"] == {}
    assert compared["figures"] == {
        "lost_links": {"now": 0, "before": 0},
        "live": {"now": 10, "before": 2},
        "new": {"now": 1, "before": None},
        "old": {"now": None, "before": 4},
    }
