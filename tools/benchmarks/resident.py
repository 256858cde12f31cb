"""Memory of a process."""

from __future__ import annotations

import re
from pathlib import Path


def resident_mib(pid: int | str = "self") -> int:
    """Returns the resident memory of a process in MiB, by default of this one."""
    found = re.search(r"^VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(), re.M)
    assert found
    return int(found[1]) // 1024
