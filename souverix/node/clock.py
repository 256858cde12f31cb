"""The agent's monotonic and wall clocks, a wait helper, and protobuf time conversions.

Other modules receive a Clock as an argument, so that tests can control time. In the agent, timestamps are integer
microseconds since the Unix epoch (`_us`) and durations are seconds (`_s`).
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

US_PER_S = 1_000_000


@dataclass(frozen=True, slots=True)
class Clock:
    """A monotonic clock and a wall clock.

    Unlike `time.monotonic`, the monotonic clock keeps counting while the host is suspended. Otherwise a command or a
    connection would outlive its deadline by the length of the suspension.
    """

    monotonic_s: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME)
    wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000


async def wait_for_any(*events: asyncio.Event, timeout_s: float | None) -> None:
    """Waits until any of `events` is set or `timeout_s` expires. A timeout of None waits indefinitely."""
    waits = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


def timestamp(wall_us: int) -> Timestamp:
    """Converts microseconds since the Unix epoch to a protobuf Timestamp."""
    message = Timestamp()
    message.FromMicroseconds(wall_us)
    return message


def duration(span_s: float) -> Duration:
    """Converts seconds to a protobuf Duration with microsecond precision."""
    message = Duration()
    message.FromMicroseconds(round(span_s * US_PER_S))
    return message


def to_seconds(message: Duration) -> float:
    """Converts a protobuf Duration to seconds."""
    return message.seconds + message.nanos / 1e9
