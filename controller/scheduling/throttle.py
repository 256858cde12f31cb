"""Limits how often background work wakes up under a stream of commits, so that they share the fixed cost of a pass."""

import asyncio
import contextlib
import math
import time

#: Average interval between passes under a stream of commits.
INTERVAL_S = 0.1

#: Number of passes that start at once after a quiet period. One request often causes a short chain of commits.
BURST_PASSES = 4


class Throttle:
    """Paces the passes of one background loop. A reader of the loop's results must not depend on its timing."""

    def __init__(self) -> None:
        self._next_pass_s = -math.inf
        self._skip_event = asyncio.Event()

    async def wait(self) -> None:
        """Waits until the next pass may start. Call it when there is work to do."""
        if (delay_s := self._next_pass_s - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._skip_event.wait()
        self._skip_event.clear()
        # Unused time is credited, up to the burst. A skipped wait is not made up for.
        now_s = time.monotonic()
        earliest_s = now_s - (BURST_PASSES - 1) * INTERVAL_S
        self._next_pass_s = min(max(self._next_pass_s, earliest_s), now_s) + INTERVAL_S

    def skip(self) -> None:
        """Ends the current or next wait at once, because a request needs the result of the pass."""
        self._skip_event.set()
