"""The list of nodes in the web console of Consul, as a baseline for ours."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from tools.benchmarks.fleet import node_name
from tools.benchmarks.report import RUNS
from tools.lab.browser import chromium
from tools.lab.processes import find_program, free_port, start_process

#: Its console loads the whole list, so it has fewer nodes than ours.
NODES = 50_000

#: Most operations in a transaction.
_BATCH = 64

#: Longest wait for its server and for the list.
_TIMEOUT_S = 120


def list_ms(directory: Path) -> list[float]:
    """Returns how long it takes until the first node of the list is seen, with an empty cache."""
    taken_ms = []
    with _running(directory) as home, chromium() as browser:
        for _ in range(RUNS):
            with browser.new_context() as context:
                context.set_default_timeout(_TIMEOUT_S * 1000)
                page = context.new_page()
                page.goto(f"{home}/ui/dc1/nodes")
                page.get_by_text(node_name(0)).first.wait_for()
                taken_ms.append(float(page.evaluate("performance.now()")))
    return taken_ms


@contextmanager
def _running(directory: Path) -> Iterator[str]:
    """Runs Consul with all nodes, and gives its address."""
    ports: list[int] = []
    for _ in range(3):
        ports.append(free_port(ports))
    port, server, gossip = ports
    options = [f"-http-port={port}", f"-server-port={server}", f"-serf-lan-port={gossip}"]
    unused = ["-dns-port=-1", "-grpc-port=-1", "-serf-wan-port=-1", "-bind=127.0.0.1"]
    command = [find_program("consul"), "agent", "-dev", "-ui", *options, *unused]
    consul = start_process(directory, "consul", command)
    try:
        with httpx.Client(
            base_url=f"http://127.0.0.1:{port}", timeout=_TIMEOUT_S, trust_env=False
        ) as client:
            _wait_for_leader(client)
            for first in range(0, NODES, _BATCH):
                _register(client, range(first, min(first + _BATCH, NODES)))
        yield f"http://127.0.0.1:{port}"
    finally:
        consul.stop()


def _wait_for_leader(client: httpx.Client) -> None:
    end_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < end_s:
        with suppress(httpx.TransportError):
            if client.get("/v1/status/leader").json():
                return
        time.sleep(0.1)
    raise TimeoutError("Consul has no leader")


def _register(client: httpx.Client, numbers: range) -> None:
    nodes = [{"Node": node_name(number), "Address": "192.0.2.1"} for number in numbers]
    writes = [{"Node": {"Verb": "set", "Node": node}} for node in nodes]
    client.put("/v1/txn", json=writes).raise_for_status()
