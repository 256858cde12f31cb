from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from tools.benchmarks import operations


def test_every_part_is_an_operation() -> None:
    assert set(operations.PARTS) == {name for name in vars(operations.Operations) if not name.startswith("_")}


def test_selected_parts_run_in_their_fixed_order(monkeypatch: pytest.MonkeyPatch) -> None:
    @contextmanager
    def start_operations(_: int) -> Iterator[SimpleNamespace]:
        yield SimpleNamespace(
            deployment=SimpleNamespace(count_lost_leases=lambda _: 1),
            idle=lambda: {"zone_cores": 0.01},
            apply=lambda: {"s": 2.5},
        )

    monkeypatch.setattr(operations, "start_operations", start_operations)

    report = operations.run(parts=["apply", "idle"])

    assert (report["value"], report["unit"]) == (0.01, "idle_zone_cores")
    assert list(report.items())[-3:] == [("idle_zone_cores", 0.01), ("apply_s", 2.5), ("lost_leases", 3)]
