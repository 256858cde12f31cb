"""`python -m tools.benchmarks [NAME]`: runs all benchmarks, or one, and prints one line of JSON for each."""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Sequence

from tools.benchmarks.report import line, say

#: All benchmarks in the order in which they run: name -> module with `run`.
BENCHMARKS = {
    "zone": "tools.benchmarks.zone",
    "reports": "tools.benchmarks.reports",
    "commands": "tools.benchmarks.commands",
    "domain-secrets": "tools.benchmarks.domain_secrets",
    "relay": "tools.benchmarks.relay",
    "attention": "tools.benchmarks.attention",
    "get-nodes": "tools.benchmarks.get_nodes",
    "catchup": "tools.benchmarks.catchup",
    "verified-catchup": "tools.benchmarks.verified_catchup",
    "replay": "tools.benchmarks.replay",
    "bundle": "tools.benchmarks.bundle",
    "convergence": "tools.benchmarks.convergence",
    "watch": "tools.benchmarks.watch",
    "writes": "tools.benchmarks.writes",
    "batch-writes": "tools.benchmarks.batch_writes",
    "rollout": "tools.benchmarks.rollout",
    "rollout-levels": "tools.benchmarks.rollout_levels",
    "twins": "tools.benchmarks.twins",
    "starts": "tools.benchmarks.starts",
    "cold-start": "tools.benchmarks.cold_start",
    "restart": "tools.benchmarks.restart",
    "snapshot": "tools.benchmarks.snapshot",
    "soak": "tools.benchmarks.soak",
    "console": "tools.benchmarks.console",
    "agent": "tools.benchmarks.agent",
    "quotes": "tools.benchmarks.quotes",
    "tpm-agent": "tools.benchmarks.tpm_agent",
    "sbom": "tools.benchmarks.sbom",
    "advisories": "tools.benchmarks.advisories",
    "payload": "tools.benchmarks.payload",
    "port-forward": "tools.benchmarks.port_forward",
    "rotation": "tools.benchmarks.rotation",
    "space": "tools.benchmarks.space",
}


def main(arguments: Sequence[str]) -> int:
    """Runs the named benchmarks, by default all. Returns the exit code."""
    unknown = [name for name in arguments if name not in BENCHMARKS]
    if unknown:
        say(f"no benchmark is named {unknown[0]!r}; there are {', '.join(BENCHMARKS)}")
        return 2
    for name in arguments or BENCHMARKS:
        began_s = time.monotonic()
        say(f"{name}: begins")
        result = importlib.import_module(BENCHMARKS[name]).run()
        say(f"{name}: took {time.monotonic() - began_s:.0f} s")
        print(line(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
