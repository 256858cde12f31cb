"""The time after which a change must not start, in a form that the agent and the updater service can share.

A node's wall clock can be wrong, so a deadline is a time since boot. It therefore survives a restart of either process,
and counts a suspension. A reboot ends it, because nothing says for how long the node was off.
"""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Self

_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True, kw_only=True)
class Deadline:
    """A moment during one boot of the node."""

    #: Empty if unknown.
    boot_id: str
    uptime_s: float

    @classmethod
    def after(cls, delay_s: float) -> Self:
        """Returns the deadline that passes in `delay_s` seconds."""
        return cls(boot_id=_read_boot_id(), uptime_s=time.clock_gettime(time.CLOCK_BOOTTIME) + delay_s)

    def has_passed(self) -> bool:
        """Returns whether the time is up, or the node is known to have rebooted."""
        has_rebooted = len({self.boot_id, _read_boot_id()} - {""}) > 1
        return has_rebooted or time.clock_gettime(time.CLOCK_BOOTTIME) >= self.uptime_s


def _read_boot_id() -> str:
    try:
        return _BOOT_ID_FILE.read_text().strip()
    except OSError:
        return ""
