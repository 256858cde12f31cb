"""`python -m tools.benchmarks [NAME]`: runs all benchmarks, or one, and prints one line of JSON for each."""

import importlib
import sys
import time
from collections.abc import Sequence

from tools.benchmarks.report import print_progress, to_json_line

#: All benchmarks in the order in which they run: name -> module with `run`.
BENCHMARKS = {
    "growth": "tools.benchmarks.growth.parts",
    "zone": "tools.benchmarks.zone",
    "reports": "tools.benchmarks.reports",
    "commands": "tools.benchmarks.commands",
    "catchup": "tools.benchmarks.catchup",
    "writes": "tools.benchmarks.writes",
    "operations": "tools.benchmarks.operations",
    "export": "tools.benchmarks.export",
    "soak": "tools.benchmarks.soak",
    "agent": "tools.benchmarks.agent",
    "payload": "tools.benchmarks.payload",
    "space": "tools.benchmarks.space",
    "contacts": "tools.benchmarks.contacts",
}


def main(arguments: Sequence[str]) -> int:
    """Runs the named benchmarks, by default all. Returns the exit code."""
    unknown = [name for name in arguments if name not in BENCHMARKS]
    if unknown:
        print_progress(f"no benchmark is named {unknown[0]!r}; there are {', '.join(BENCHMARKS)}")
        return 2
    for name in arguments or BENCHMARKS:
        began_s = time.monotonic()
        print_progress(f"{name}: begins")
        result = importlib.import_module(BENCHMARKS[name]).run()
        print_progress(f"{name}: took {time.monotonic() - began_s:.0f} s")
        print(to_json_line(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
