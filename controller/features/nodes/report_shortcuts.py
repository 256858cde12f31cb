"""Skips the routine reports in a node's history.

Phase and update events depend only on the updates that a report lists, and almost all reports repeat the updates of
their predecessor. The console refreshes a node's timeline every second, and must not reread all of them each time.
"""

import asyncio
from typing import Final

from controller.readmodel.lineage import EventRef
from controller.rpc.history import HistoryReader, read_past_siblings
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key
from souverix.v1.node_pb2 import ActualState, ComponentUpdate

#: Maximum number of reports that one call examines, so that a page can end on time.
MAX_STEPS: Final = 128

#: Maximum number of remembered shortcuts. Each uses a few hundred bytes.
MAX_SHORTCUTS: Final = 4096


class ReportShortcuts:
    """Remembers where sequences of reports with identical updates start."""

    def __init__(self) -> None:
        #: The earliest known report of a sequence, by a later report. The least recently used entry is first.
        self._starts: dict[EventRef, Dot] = {}

    async def skip_repeats(self, reader: HistoryReader, key: Key, report: Write[ActualState]) -> Write[ActualState]:
        """Returns an earlier report since which the updates have not changed, or else `report` itself.

        Raises `ReadLimitExceeded` or `LogError`.
        """
        ref, updates, earliest = EventRef(key, report.dot), _get_updates(report), report
        for _ in range(MAX_STEPS):
            await asyncio.sleep(0)
            earlier = await self._read_earlier(reader, key, earliest)
            if earlier is None or _get_updates(earlier) != updates:
                break
            earliest = earlier
        if earliest is not report:
            self._starts.pop(ref, None)
            self._starts[ref] = earliest.dot
            if len(self._starts) > MAX_SHORTCUTS:
                del self._starts[next(iter(self._starts))]
        return earliest

    async def _read_earlier(
        self, reader: HistoryReader, key: Key, report: Write[ActualState]
    ) -> Write[ActualState] | None:
        """Follows a shortcut, or reads the preceding report. Returns None unless there is exactly one."""
        ref = EventRef(key, report.dot)
        start = self._starts.get(ref)
        if start is not None and (event := await reader.read_event(EventRef(key, start))):
            return event.write
        if report.event().HasField("moved_from"):
            return None
        missing_before = reader.missing_count
        writes = await read_past_siblings(reader, key, reader.time_ms(ref) or 0, (report,), report.dot)
        return writes[0] if len(writes) == 1 and reader.missing_count == missing_before else None


def _get_updates(report: Write[ActualState]) -> dict[str, list[ComponentUpdate]]:
    return {component.name: list(component.updates) for component in report.body().components}
