"""`python -m tools.benchmarks.peers [NODES [PART...]]`: compares a zone with other systems. The parts:

- `ping`: the CPU time of a ping at 15 per second, and the latency of a ping at rest, beside Salt's `test.ping`.
- `write`: node creation from one client and from 64, beside kube-apiserver.

The zone is measured as in `tools.benchmarks.operations`, and Salt has as many minions as the zone has agents. A peer
runs only during its own measurement. No CPU figure includes etcd, an agent, a minion or a client.
"""

from collections.abc import Sequence
from typing import Any

from tools.benchmarks import operations
from tools.benchmarks.operations import Operations, name_figures, start_operations
from tools.benchmarks.peers.kubernetes import start_api_server
from tools.benchmarks.peers.salt import start_salt
from tools.benchmarks.report import run_from_command_line, single_run
from tools.benchmarks.reports import ZONE, Figures
from tools.install import program_path

NODES = 1

#: The parts in the order in which they run, with the peer's name in `tools/install.py`.
PEERS = {"ping": "salt", "write": "kubernetes"}
PARTS = tuple(PEERS)


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of the parts. Raises `FileNotFoundError` if a peer is not installed."""
    for peer in map(PEERS.__getitem__, parts):
        if not program_path(peer).exists():
            raise FileNotFoundError(f"{peer} is missing; run `.venv/bin/python tools/install.py {peer}`")
    figures: Figures = {}
    with start_operations(nodes) as zone:
        if "ping" in parts:
            figures |= _compare_pings(zone, nodes)
        if "write" in parts:
            figures |= _compare_writes(zone)
    return single_run("peers", next(iter(figures)), figures)


def _compare_pings(zone: Operations, nodes: int) -> Figures:
    figures = name_figures("ping", zone.ping() | zone.round_trip(at=ZONE))
    with start_salt(zone.deployment.directory / "salt", nodes) as salt:
        steady = salt.ping(operations.PINGS, operations.PINGS_PER_S)
        at_rest = salt.ping(operations.ROUND_TRIPS, operations.ROUND_TRIPS_PER_S)
    return figures | name_figures("salt_ping", steady | {"latency_ms": at_rest["latency_ms"]})


def _compare_writes(zone: Operations) -> Figures:
    figures = name_figures("sequential", zone.sequential()) | name_figures("concurrent", zone.concurrent())
    with start_api_server(zone.deployment) as server:
        sequential = server.create_nodes(operations.SEQUENTIAL_WRITES, clients=1)
        concurrent = server.create_nodes(operations.CONCURRENT_WRITES, operations.CLIENTS)
    return figures | name_figures("kube_sequential", sequential) | name_figures("kube_concurrent", concurrent)


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
