"""Lets the reports of many commits share one frame.

A frame costs the receiver a signature, an append and an acknowledgement, whether it holds one report or a hundred. So
a steady flow of reports is sent once a tick. The first ones after a quiet time are sent at once, and so is every other
event, together with the reports before it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from federation.events.aspects import ACTUAL_STATE, INVENTORY, LOCAL_EVENT
from federation.state.applied import AppliedCommit

#: What nodes report by themselves. Nobody waits for the acknowledgement of these events.
REPORTS: Final = (ACTUAL_STATE, INVENTORY, LOCAL_EVENT)

#: Number of commits with reports that are sent at once. A tick without waiting reports restores one.
BURST = 4


def holds_only_reports(applied: AppliedCommit) -> bool:
    """Tells whether a commit may wait for the next tick."""
    return not applied.audits and 0 < len(applied.keys) == len(applied.of(*REPORTS))


class Pacer:
    """Decides how much of the log a session may read. `end` is the offset of the log's next commit.

    While `is_held` says so, no new commit is let go.
    """

    def __init__(self, is_held: Callable[[], bool] | None = None) -> None:
        self._is_held = is_held
        self._released = 0
        self._burst = BURST

    def may_read(self, offset: int) -> bool:
        """Tells whether a reading may begin at this commit. It takes later commits along."""
        return offset < self._released

    def release(self, end: int) -> None:
        """Lets all commits go."""
        if self._is_held is None or not self._is_held():
            self._released = end

    def reported(self, end: int) -> None:
        """Handles new commits that hold only reports."""
        if self._burst:
            self._burst -= 1
            self.release(end)

    def tick(self, end: int) -> None:
        """Lets the waiting commits go."""
        if self._released == end:
            self._burst = min(BURST, self._burst + 1)
        self.release(end)
