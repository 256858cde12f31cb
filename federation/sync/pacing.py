"""Batches node reports from many commits into one frame.

Each frame costs the receiver a signature check, an append and an acknowledgement, whether it contains one report or a
hundred. A steady flow of reports is therefore sent once per tick. The first reports after an idle period are sent
immediately. So is any other event, together with the reports that precede it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from federation.events.aspects import ACTUAL_STATE, INVENTORY, LOCAL_EVENT
from federation.state.applied import AppliedCommit

#: Aspects that nodes report automatically. No client waits for these events to be acknowledged.
REPORTS: Final = (ACTUAL_STATE, INVENTORY, LOCAL_EVENT)

#: Number of report commits that can be sent without delay. Each idle tick restores one.
BURST = 4


def has_only_reports(applied_commit: AppliedCommit) -> bool:
    """Returns whether a commit contains only node reports, and so may be delayed until the next tick."""
    return not applied_commit.audits and 0 < len(applied_commit.keys) == len(
        applied_commit.select_keys(*REPORTS)
    )


class Pacer:
    """Controls how far into the log a session may read. In all methods, `end` is the log's next offset.

    No new commits are released while `should_defer` returns true.
    """

    def __init__(self, should_defer: Callable[[], bool] | None = None) -> None:
        self._should_defer = should_defer
        self._released_offset = 0
        self._burst = BURST

    def may_read(self, offset: int) -> bool:
        """Returns whether a log read may start at `offset`. The read may include commits not yet released."""
        return offset < self._released_offset

    def release(self, end: int) -> None:
        """Releases all commits before `end`, unless sending is on hold."""
        if self._should_defer is None or not self._should_defer():
            self._released_offset = end

    def on_reports(self, end_offset: int) -> None:
        """Releases new report-only commits immediately if the burst allowance permits."""
        if self._burst:
            self._burst -= 1
            self.release(end_offset)

    def tick(self, end_offset: int) -> None:
        """Releases the delayed commits, and refills the burst allowance if there were none."""
        if self._released_offset == end_offset:
            self._burst = min(BURST, self._burst + 1)
        self.release(end_offset)
