"""How many bytes of payloads a link may carry, and when. Pure logic: the caller tells the time, and waits."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Annotated

from souverix.settings.declaration import Rule, at_least
from souverix.settings.time_windows import parse_windows

KIB, MIB = 1024, 1024**2


@dataclass(frozen=True, slots=True)
class LinkLimits:
    """Limits for payloads and tunnels on the link to the controller above. Everything else is never held back."""

    #: Most bytes of payloads and tunnels in a second, in KiB. 0: no limit.
    max_kib_per_s: Annotated[float, at_least(0, 1_000_000)] = 0.0
    #: Most bytes of both in a day, in MiB. The day begins at midnight in the window's time zone. 0: no limit.
    max_mib_per_day: float = 0.0
    #: When payloads are fetched, such as "Mon-Fri 01:00-05:00, Sat-Sun 00:00-24:00 Europe/Berlin". Without a time zone,
    #: it is UTC. Empty: always.
    window: Annotated[
        str,
        Rule(
            'time windows, such as "01:00-05:00 Europe/Berlin"',
            parse_windows,
        ),
    ] = ""

    @property
    def chunk_bytes(self) -> int:
        """Size of the pieces in which a payload should arrive: four a second. 0: as large as possible."""
        return math.ceil(self.max_kib_per_s * KIB / 4)


NO_LIMITS = LinkLimits()


class LinkBudget:
    """What the limits of a link still allow. `day` and `used_bytes` are those of the process before."""

    def __init__(self, limits: LinkLimits, day: str = "", used_bytes: int = 0) -> None:
        self.day = day
        self.used_bytes = used_bytes
        self._limits = limits
        self._windows = parse_windows(limits.window)
        self._zone = self._windows.zone if self._windows else UTC
        #: When the link would have carried everything so far at the highest rate allowed.
        self._free_s = 0.0

    def blocker(self, now: datetime) -> str:
        """Returns why no payload may be fetched now, and until when, for people; empty if it may."""
        self._begin_day(now)
        max_mib = self._limits.max_mib_per_day
        if max_mib and self.used_bytes >= max_mib * MIB:
            midnight = datetime.combine(now.astimezone(self._zone), time(), self._zone)
            opening = midnight + timedelta(days=1)
            reason = f"the {max_mib:g} MiB of this day are used up"
        else:
            opening, reason = now, f"payloads are fetched at {self._limits.window} only"
        if self._windows:
            opening = max(opening, self._windows.period(opening).begin.astimezone(self._zone))
        return (
            f"{reason}: it waits until {opening.isoformat('T', 'minutes')}" if opening > now else ""
        )

    def carried(self, size_bytes: int, now_s: float) -> float:
        """Counts bytes that have arrived. Returns for how many seconds the link must rest. `now_s` is monotonic."""
        self.used_bytes += size_bytes
        if not self._limits.max_kib_per_s:
            return 0.0
        self._free_s = max(self._free_s, now_s) + size_bytes / (self._limits.max_kib_per_s * KIB)
        return self._free_s - now_s

    def _begin_day(self, now: datetime) -> None:
        day = now.astimezone(self._zone).date().isoformat()
        if day > self.day:
            self.used_bytes = 0
        self.day = day
