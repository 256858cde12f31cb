"""Runs a controller with many registered nodes and a bare server, and measures their memory and CPU time."""

from __future__ import annotations

import contextlib
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import uvloop

from tools.benchmarks.client import create_nodes
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

DOMAIN = "zone"

#: Heartbeat interval in seconds. It is long, because nodes that wait until all are connected must not count as
#: silent.
HEARTBEAT_S = 30.0

#: Maximum number of connected nodes: more than any benchmark needs.
MAX_LINKS = 50_000

#: Nodes accepted per second: no limit here, because another benchmark measures that.
ARRIVALS_PER_S = 10_000

#: Lease in seconds: long enough for a process that is busy with 10,000 handshakes.
LEASE_TTL_S = 10.0


@dataclass(frozen=True, slots=True)
class Cost:
    """Resources that a process has used so far."""

    cpu_s: float
    resident_bytes: int


@dataclass(frozen=True, slots=True)
class Running:
    """Addresses and process ids of the controller and the bare server."""

    controller: str
    controller_pid: int
    bare: str


@contextlib.contextmanager
def running(benchmark: str, ids: Sequence[str]) -> Iterator[Running]:
    """Runs a controller that knows the nodes, and a bare server."""
    _allow_many_files()
    plans = [DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")]
    with contextlib.ExitStack() as stack:
        path = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"souverix-{benchmark}-"))
        federation = stack.enter_context(
            LocalFederation(Path(path), plans, lease_ttl_s=LEASE_TTL_S)
        )
        config = federation.config_path(DOMAIN)
        config.write_text(
            config.read_text().replace(
                "heartbeat_interval_s = 1.0",
                f"heartbeat_interval_s = {HEARTBEAT_S}\nmax_links = {MAX_LINKS}\n"
                f"arrivals_per_s = {ARRIVALS_PER_S}",
            )
        )
        federation.start_all()
        uvloop.run(create_nodes(federation.address(DOMAIN), ids))
        bare = stack.enter_context(bare_server())
        pid = federation.processes[f"{DOMAIN}/r1"].pid
        yield Running(federation.address(DOMAIN), pid, bare)


def cost(pid: int) -> Cost:
    """Returns the resources that a process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return Cost(cpu_s, int(fields[21]) * os.sysconf("SC_PAGE_SIZE"))


@contextlib.contextmanager
def bare_server() -> Iterator[str]:
    """Runs a bare server and returns its address."""
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "tools.benchmarks.bare_streams"],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        if process.stdout is None:
            raise RuntimeError("the bare server has no output")
        yield f"127.0.0.1:{int(process.stdout.readline())}"
    finally:
        process.kill()
        process.wait()


def _allow_many_files() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
