"""Rate, volume and time limits for a link. Free of I/O: the caller provides the time and does the waiting."""

import math
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Annotated

from souverix.settings.declaration import Rule, at_least
from souverix.settings.time_windows import parse_windows

KIB, MIB = 1024, 1024**2


@dataclass(frozen=True, slots=True)
class LinkLimits:
    """Limits for payload and tunnel traffic on the link to the upstream controller. Other traffic is never limited."""

    #: Maximum combined rate of payloads and tunnels, in KiB per second. 0 means no limit.
    max_kib_per_s: Annotated[float, at_least(0, 1_000_000)] = 0.0
    #: Maximum combined volume per day, in MiB. A day starts at midnight in the window's time zone. 0 means no limit.
    max_mib_per_day: float = 0.0
    #: When payloads may be downloaded, such as "Mon-Fri 01:00-05:00, Sat-Sun 00:00-24:00 Europe/Berlin". The time zone
    #: defaults to UTC. If empty, downloads are always allowed.
    window: Annotated[str, Rule('time windows, such as "01:00-05:00 Europe/Berlin"', parse_windows)] = ""

    @property
    def chunk_bytes(self) -> int:
        """The chunk size that yields four chunks per second at the rate limit, or 0 if there is no limit."""
        return math.ceil(self.max_kib_per_s * KIB / 4)


NO_LIMITS = LinkLimits()


class LinkBudget:
    """Tracks a link's usage against its limits. `day` and `used_bytes` restore the usage after a restart."""

    def __init__(self, limits: LinkLimits, day: str = "", used_bytes: int = 0) -> None:
        self.day = day
        self.used_bytes = used_bytes
        self._limits = limits
        self._windows = parse_windows(limits.window)
        self._zone = self._windows.zone if self._windows else UTC
        #: The monotonic time at which all bytes so far would have been transferred at the maximum rate.
        self._free_s = 0.0

    def blocker(self, now: datetime) -> str:
        """Returns why and until when transfers are blocked, or an empty string if they are allowed."""
        self._roll_over_day(now)
        max_mib = self._limits.max_mib_per_day
        if max_mib and self.used_bytes >= max_mib * MIB:
            midnight = datetime.combine(now.astimezone(self._zone), time(), self._zone)
            resume_time = midnight + timedelta(days=1)
            reason = f"the daily transfer limit of {max_mib:g} MiB has been reached"
        else:
            resume_time, reason = now, f"transfers are allowed only during {self._limits.window}"
        if self._windows:
            resume_time = max(resume_time, self._windows.period(resume_time).start.astimezone(self._zone))
        return f"{reason}; postponed until {resume_time.isoformat('T', 'minutes')}" if resume_time > now else ""

    def record_transfer(self, size_bytes: int, now_s: float) -> float:
        """Records transferred bytes and returns the seconds to wait for the rate limit. `now_s` is monotonic."""
        self.used_bytes += size_bytes
        if not self._limits.max_kib_per_s:
            return 0.0
        self._free_s = max(self._free_s, now_s) + size_bytes / (self._limits.max_kib_per_s * KIB)
        return self._free_s - now_s

    def _roll_over_day(self, now: datetime) -> None:
        day = now.astimezone(self._zone).date().isoformat()
        if day > self.day:
            self.used_bytes = 0
        self.day = day
