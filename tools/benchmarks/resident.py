"""Memory, CPU time and disk writes of a process."""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path


def resident_mib(pid: int | str = "self") -> int:
    """Returns the resident memory of a process in MiB, by default of this one."""
    return _read_status_mib(pid, "VmRSS")


def peak_resident_mib(pid: int | str = "self") -> int:
    """Returns the highest resident memory that a running process has had, in MiB."""
    return _read_status_mib(pid, "VmHWM")


def _read_status_mib(pid: int | str, name: str) -> int:
    match = re.search(rf"^{name}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(), re.M)
    assert match
    return int(match[1]) // 1024


def written_bytes(pid: int) -> int:
    """Returns how many bytes a process has sent to the storage layer, which the kernel counts in whole pages."""
    match = re.search(r"^write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.M)
    assert match
    return int(match[1])


@dataclass(frozen=True, slots=True)
class Cost:
    """Resources that a process has used so far."""

    cpu_s: float
    resident_bytes: int


def cost(pid: int) -> Cost:
    """Returns the resources that a process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return Cost(cpu_s, int(fields[21]) * os.sysconf("SC_PAGE_SIZE"))


def group_cpu_s(group: int) -> float:
    """Returns the CPU time of all processes in a process group, including their children that have exited."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # The process has exited.
            # After the parenthesized name, pgrp is field 2, and utime, stime, cutime and cstime start at 11.
            fields = stat.read_text().rpartition(")")[2].split()
            if int(fields[2]) == group:
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
