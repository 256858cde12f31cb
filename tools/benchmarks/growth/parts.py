"""Runs the parts of the growth benchmark, and combines their figures in one report."""

import time
import traceback
from collections.abc import Callable, Iterable
from typing import Any

import grpc

from souverix.client import ApiError
from tools.benchmarks.growth import commands, disk, history, overview, stalls, storm, width
from tools.benchmarks.growth.common import Figures
from tools.benchmarks.growth.million import costs, synced
from tools.benchmarks.report import print_progress, rounded

PARTS: dict[str, Callable[..., Figures]] = {
    "width": width.measure,
    "history": history.measure,
    "commands": commands.measure,
    "disk": disk.measure,
    "stalls": stalls.measure,
    "storm": storm.measure,
    "overview": overview.measure,
    "million": costs.measure,
    "million-synced": synced.measure,
}

#: The parts with a million nodes take up to an hour, so they run only on request.
DEFAULT_PARTS = tuple(part for part in PARTS if not part.startswith("million"))

#: Every report has these keys. A figure that was not measured is null.
MAIN_FIGURES = (
    "idle_wide_cores",
    "width_ratio",
    "history_ratio",
    "command_root_ms",
    "report_disk_bytes",
    "stall_lease_share",
)


def run(parts: Iterable[str] = DEFAULT_PARTS, **options: Any) -> dict[str, Any]:
    """Runs the parts with `options`, and returns the report.

    An overloaded controller is a result too. A part that cannot finish keeps the figures that it has measured, and is
    listed with its error under `failures`.
    """
    figures: dict[str, float | None] = dict.fromkeys(MAIN_FIGURES)
    failures = {}
    for part in parts:
        started_s = time.monotonic()
        try:
            for name, value in PARTS[part](**options):
                figures[name] = value if isinstance(value, int) else rounded(value)
                print_progress(f"{part} [{time.monotonic() - started_s:.0f} s]: {name} = {figures[name]}")
        except (ApiError, AssertionError, OSError, RuntimeError, grpc.RpcError) as error:
            traceback.print_exc()
            failures[part] = f"{type(error).__name__}: {error}"
    unit = MAIN_FIGURES[0]
    return {
        "benchmark": "growth",
        "value": figures[unit],
        "unit": unit,
        "baseline": {},
        **figures,
        "failures": failures,
    }
