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


def test_earlier_build_gets_the_benchmarks_and_only_the_lab_modules_that_it_lacks(tmp_path: Path) -> None:
    replaced, kept, added = "tools/benchmarks/report.py", "tools/lab/federation.py", "tools/lab/packet_link.py"
    for name in (replaced, kept):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("earlier")

    against.copy_benchmarks(tmp_path)

    assert (tmp_path / kept).read_text() == "earlier"
    for name in (replaced, added):
        assert (tmp_path / name).read_text() == (against.ROOT / name).read_text()
