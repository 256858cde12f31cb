"""The agent's two clocks (monotonic time and wall-clock time), waiting, and conversions to protobuf.

All other modules get a Clock as an argument, so that tests can set the time. Inside the agent, dates are whole
microseconds since 1970 (`_us`), and durations are seconds (`_s`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

US_PER_S = 1_000_000


@dataclass(frozen=True, slots=True)
class Clock:
    """Two functions that read the time."""

    monotonic_s: Callable[[], float] = lambda: time.monotonic()
    wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000


async def first_set(*events: asyncio.Event, timeout_s: float | None) -> None:
    """Return when one of `events` is set, or after `timeout_s` (None: no time limit). Leaves no task behind."""
    waits = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


def timestamp(wall_us: int) -> Timestamp:
    """The date as a protobuf Timestamp."""
    message = Timestamp()
    message.FromMicroseconds(wall_us)
    return message


def duration(span_s: float) -> Duration:
    """The duration as a protobuf Duration, to the microsecond."""
    message = Duration()
    message.FromMicroseconds(round(span_s * US_PER_S))
    return message


def span_s(message: Duration) -> float:
    """A protobuf Duration in seconds."""
    return message.seconds + message.nanos / 1e9
