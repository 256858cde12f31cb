"""The growth benchmark's command line and report."""

import json
from collections.abc import Sequence

import pytest

from tools.benchmarks.growth.__main__ import main
from tools.benchmarks.growth.common import Figures
from tools.benchmarks.growth.parts import PARTS, run


def test_a_failed_part_keeps_its_figures_and_later_parts_still_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_lease() -> Figures:
        yield "stall_lease_share", 3.8
        raise RuntimeError("the zone lost its lease")

    monkeypatch.setitem(PARTS, "stalls", lose_lease)
    monkeypatch.setitem(PARTS, "history", lambda: iter([("history_ratio", 1.25)]))

    report = run(["stalls", "history"])

    assert (report["stall_lease_share"], report["history_ratio"]) == (3.8, 1.25)
    assert report["width_ratio"] is None
    assert report["failures"] == {"stalls": "RuntimeError: the zone lost its lease"}


def test_options_override_the_sizes_of_a_part(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def measure(zones: Sequence[int] = (10, 200), duration_s: float = 20.0) -> Figures:
        yield "width_ratio", sum(zones) * duration_s

    monkeypatch.setitem(PARTS, "width", measure)

    assert main(["width", "--zones", "2", "3", "--duration-s", "0.5"]) == 0
    assert json.loads(capsys.readouterr().out)["width_ratio"] == 2.5
