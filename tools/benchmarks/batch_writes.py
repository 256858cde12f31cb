"""Benchmark: writes per second at one controller, in batches of 500 (`BatchUpdateNodes`), by four clients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tools.benchmarks.client import (
    BATCH_ITEMS,
    BATCH_SET_DESIRED_STATES,
    batch_of_declarations,
    check_batches,
)
from tools.benchmarks.one_controller import run_writes

BATCHES = 100

#: Several clients, so that the next batches are checked while one is committed.
CALLERS = 4


def run() -> dict[str, Any]:
    """Returns writes per second. Each has its own result in the reply."""
    return run_writes(
        "batch-writes",
        BATCH_SET_DESIRED_STATES,
        _requests,
        BATCH_ITEMS,
        callers=CALLERS,
        check=check_batches,
    )


def _requests(run: int, ids: Sequence[str]) -> list[bytes]:
    groups = [ids[at : at + BATCH_ITEMS] for at in range(0, len(ids), BATCH_ITEMS)]
    return [
        batch_of_declarations(groups[number % len(groups)], f"2.{run}.{number}")
        for number in range(BATCHES)
    ]
