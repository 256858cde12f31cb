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
        "lost_links": {"now": 0, "before": 0, "ratio": {}},
        "live": {"now": 10, "before": 2, "ratio": {"median": 5, "low": 5, "high": 5}},
        "new": {"now": 1, "before": None, "ratio": {}},
        "old": {"now": None, "before": 4, "ratio": {}},
    }


def test_ratio_of_a_figure_compares_the_runs_of_each_pair(monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = Path("earlier")
    costs_ms = {against.ROOT: iter([1.0, 8.0, 3.0]), earlier: iter([4.0, 10.0, 12.0])}
    monkeypatch.setattr(against, "run", lambda _, build: against.Run(1.0, 1.0, "s", {"ms": next(costs_ms[build])}))

    compared = against.compare("operations", earlier, pairs=3)

    assert compared["figures"]["ms"] == {"now": 3, "before": 10, "ratio": {"median": 0.25, "low": 0.25, "high": 0.8}}


def test_earlier_build_gets_the_benchmarks_and_only_the_lab_modules_that_it_lacks(tmp_path: Path) -> None:
    replaced, kept, added = "tools/benchmarks/report.py", "tools/lab/federation.py", "tools/lab/packet_link.py"
    for name in (replaced, kept):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("earlier")

    against.copy_benchmarks(tmp_path)

    assert (tmp_path / kept).read_text() == "earlier"
    for name in (replaced, added):
        assert (tmp_path / name).read_text() == (against.ROOT / name).read_text()
