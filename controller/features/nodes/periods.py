"""Follows facts back through the log, one change at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from controller.readmodel.lineage import EventRef
from controller.rpc.past import KEYS_PER_SLICE, HistoryReader, siblings_at
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key
from federation.events.merge import Siblings


class Moment(NamedTuple):
    """When and where a write was committed here, and when it was made. Times are ms since the epoch.

    The last orders what arrives together, as after an outage. The writes of one request share all three.
    """

    receive_ms: int
    offset: int
    write_ms: int


#: Before all writes.
ORIGIN = Moment(0, 0, 0)


@dataclass
class Period:
    """The values of some keys during a time in which none of them changed."""

    reader: HistoryReader
    siblings: dict[Key, Siblings] = field(default_factory=dict)
    #: The keys whose values of this time are no longer in the log.
    lost: set[Key] = field(default_factory=set)
    #: When the period began.
    since: Moment = ORIGIN
    #: The last write of each key that has a value.
    _last: dict[Key, tuple[Moment, Dot]] = field(default_factory=dict)
    _earlier: Period | None = None

    @classmethod
    async def at(cls, reader: HistoryReader, keys: Iterable[Key], time_ms: int) -> Period:
        """Returns the period of a time, in ms since the epoch. Raises `OutOfReach` or `LogError`."""
        period = cls(reader)
        await period._rewind({key: reader.present.siblings(key) for key in keys}, time_ms, {})
        return period

    async def earlier(self) -> Period:
        """Returns the period before. It is read only once. Raises `OutOfReach` or `LogError`."""
        if self._earlier is None:
            undone = {key: dot for key, (moment, dot) in self._last.items() if moment == self.since}
            period = Period(self.reader, {**self.siblings}, {*self.lost}, _last={**self._last})
            changed = {key: self.siblings[key] for key in undone}
            await period._rewind(changed, self.since.receive_ms, undone)
            self._earlier = period
        return self._earlier

    async def _rewind(
        self, later: dict[Key, Siblings], time_ms: int, undone: dict[Key, Dot]
    ) -> None:
        reader = self.reader
        for number, (key, siblings) in enumerate(later.items()):
            if number % KEYS_PER_SLICE == 0:
                await asyncio.sleep(0)
            missing = reader.missing
            writes = await siblings_at(reader, key, time_ms, siblings, undone.get(key))
            if reader.missing > missing:
                self.lost.add(key)
                writes = ()
            self.siblings[key] = writes
            self._last.pop(key, None)
            if writes:
                self._last[key] = max((self._moment(key, each), each.dot) for each in writes)
        self.since = max((moment for moment, _ in self._last.values()), default=ORIGIN)

    def _moment(self, key: Key, write: Write) -> Moment:
        reader, ref = self.reader, EventRef(key, write.dot)
        return Moment(reader.time_ms(ref) or 0, reader.offset(ref) or 0, hlc_to_ms(write.stamp))
