"""Rewinds a set of records through the event log, one change at a time."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from controller.features.nodes.report_shortcuts import ReportShortcuts
from controller.readmodel.lineage import EventRef
from controller.rpc.history import KEYS_PER_SLICE, HistoryReader, read_past_siblings
from federation.events.aspects import ACTUAL_STATE
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key
from federation.events.merge import Siblings


class WritePosition(NamedTuple):
    """The position of a write in this controller's history: local commit time, log offset and original write time.

    Times are in milliseconds since the epoch. `write_ms` orders writes that arrive in the same commit, for example
    after an outage. All writes of one request have the same position.
    """

    receive_ms: int
    offset: int
    write_ms: int


#: Sorts before all writes.
START_OF_HISTORY = WritePosition(0, 0, 0)


@dataclass
class StatePeriod:
    """The values of a set of keys during an interval in which none of them changed."""

    reader: HistoryReader
    #: If set, a node report counts as a change only if its updates differ from those of the previous report.
    shortcuts: ReportShortcuts | None
    siblings: dict[Key, Siblings] = field(default_factory=dict)
    #: The keys whose values for this period are no longer in the event log.
    missing_keys: set[Key] = field(default_factory=set)
    #: The start of the period.
    since: WritePosition = START_OF_HISTORY
    #: The last write of each key that has a value.
    _last_writes: dict[Key, tuple[WritePosition, Dot]] = field(default_factory=dict)
    _previous_period: StatePeriod | None = None

    @classmethod
    async def read_at(
        cls, reader: HistoryReader, keys: Iterable[Key], time_ms: int, shortcuts: ReportShortcuts | None = None
    ) -> StatePeriod:
        """Returns the period that contains `time_ms` (since the epoch). Raises `ReadLimitExceeded` or `LogError`."""
        period = cls(reader, shortcuts)
        await period._rewind({key: reader.current_state.siblings(key) for key in keys}, time_ms, {})
        return period

    @property
    def opening_writes(self) -> dict[Key, Write]:
        """The writes that started the period, including any that lost to a concurrent write."""
        return {
            key: write
            for key, (position, dot) in self._last_writes.items()
            if position == self.since
            for write in self.siblings[key]
            if write.dot == dot
        }

    async def read_previous(self) -> StatePeriod:
        """Returns the preceding period, which is cached after the first call. Raises `ReadLimitExceeded` or
        `LogError`.
        """
        if self._previous_period is None:
            dots_to_undo = {key: write.dot for key, write in self.opening_writes.items()}
            period = StatePeriod(
                self.reader, self.shortcuts, {**self.siblings}, {*self.missing_keys}, _last_writes={**self._last_writes}
            )
            changed_siblings = {key: self.siblings[key] for key in dots_to_undo}
            await period._rewind(changed_siblings, self.since.receive_ms, dots_to_undo)
            self._previous_period = period
        return self._previous_period

    async def _rewind(self, later_siblings: dict[Key, Siblings], time_ms: int, dots_to_undo: dict[Key, Dot]) -> None:
        """Sets each key to its value as of `time_ms`, also undoing the writes identified by `dots_to_undo`."""
        reader = self.reader
        for index, (key, siblings) in enumerate(later_siblings.items()):
            if index % KEYS_PER_SLICE == 0:
                await asyncio.sleep(0)
            missing_before = reader.missing_count
            writes = await read_past_siblings(reader, key, time_ms, siblings, dots_to_undo.get(key))
            if reader.missing_count > missing_before:
                self.missing_keys.add(key)
                writes = ()
            elif self.shortcuts and key.aspect == ACTUAL_STATE and len(writes) == 1:
                writes = (await self.shortcuts.skip_repeats(reader, key, writes[0]),)
            self.siblings[key] = writes
            self._last_writes.pop(key, None)
            if writes:
                self._last_writes[key] = max((self._get_position(key, write), write.dot) for write in writes)
        self.since = max((position for position, _ in self._last_writes.values()), default=START_OF_HISTORY)

    def _get_position(self, key: Key, write: Write) -> WritePosition:
        reader, ref = self.reader, EventRef(key, write.dot)
        return WritePosition(reader.time_ms(ref) or 0, reader.offset(ref) or 0, hlc_to_ms(write.hlc))
