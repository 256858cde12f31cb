"""Benchmark: writes per second at one controller, one per call (`UpdateNode`), by 64 clients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tools.benchmarks.client import SET_DESIRED_STATE, declaration
from tools.benchmarks.one_controller import IN_FLIGHT, run_writes

WRITES = 8_000


def run() -> dict[str, Any]:
    """Returns writes per second. Status OK means that the write is durable in etcd."""
    return run_writes(
        "writes", SET_DESIRED_STATE, _requests, 1, callers=IN_FLIGHT, check=lambda replies: None
    )


def _requests(run: int, ids: Sequence[str]) -> list[bytes]:
    return [
        declaration(ids[number % len(ids)], f"2.{run}.{number // len(ids)}")
        for number in range(WRITES)
    ]
