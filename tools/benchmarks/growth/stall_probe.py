"""Measures a controller's event loop stalls from outside, by polling its liveness endpoint.

The interval between two responses is an upper bound on any stall within it. The net figure excludes the time that the
event loop and the probe spent waiting for a CPU, and so is meaningful on a busy machine too. The probe is a separate
process, so that the load generator cannot delay it.
"""

import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from controller.config.file import load_config
from tools.benchmarks.deployment import Deployment
from tools.lab.processes import free_port
from tools.lab.waiting import wait_until

#: The pause between requests, and therefore the shortest stall that is reported.
INTERVAL_S = 0.02


class Stall(NamedTuple):
    """The longest interval without a response, with and without run queue waits."""

    wall_s: float
    net_s: float


def enable_health_listener(deployment: Deployment, domain: str) -> None:
    """Configures the listener that the probe needs. Call it before the controller starts."""
    deployment.configure_replica(domain, 1, f'listen.health_address = "127.0.0.1:{free_port(())}"')


class StallProbe:
    """Probes a domain's running controller until that process exits."""

    def __init__(self, deployment: Deployment, domain: str) -> None:
        port = load_config(deployment.config_path(domain)).listen.health_address.rpartition(":")[2]
        pid = deployment.controller(domain).pid
        command = [sys.executable, "-m", __name__, port, str(pid)]
        self._output = deployment.start_program(f"probe-{pid}", command).log_path
        self._consumed = 0
        self.take_longest()

    def take_longest(self) -> Stall:
        """Returns the longest stall since the previous call. Waits for a stall in progress to end."""
        size = self._output.stat().st_size
        wait_until(lambda: self._output.stat().st_size > size, "a response to the stall probe")
        lines = self._output.read_text().split("\n")[self._consumed : -1]
        self._consumed += len(lines)
        samples = [Stall(*map(float, line.split())) for line in lines]
        return Stall(*map(max, zip(*samples, strict=True)))


def _read_times_s(pid: int) -> tuple[float, float, float]:
    """Returns the monotonic time, the CPU time of the process's main thread, and its and the probe's run queue wait."""
    cpu_ns, wait_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_text().split())
    own_wait_ns = int(Path("/proc/self/schedstat").read_text().split()[1])
    return time.monotonic(), cpu_ns / 1e9, (wait_ns + own_wait_ns) / 1e9


def _probe(port: int, pid: int) -> None:
    previous = _read_times_s(pid)
    while True:
        # After a very long stall, the listener resets the connection instead of responding.
        with socket.create_connection(("127.0.0.1", port)) as connection, suppress(ConnectionError):
            time.sleep(INTERVAL_S)
            connection.sendall(b"GET /livez HTTP/1.1\r\n\r\n")
            connection.recv(1024)
        current = _read_times_s(pid)
        wall_s, cpu_s, wait_s = (now - before for now, before in zip(current, previous, strict=True))
        # The two waits can overlap, so subtracting both can remove too much.
        print(f"{wall_s:.4f} {max(cpu_s, wall_s - wait_s):.4f}", flush=True)
        previous = current


if __name__ == "__main__":
    _probe(*map(int, sys.argv[1:]))
