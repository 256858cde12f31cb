"""A root whose log holds a large fleet (see `fleet`), as if replicated from its zones. No node is connected.

The log is in SQLite, because the measured operations read only the controller's memory and store.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from souverix.v1 import node_pb2
from tools.benchmarks.deployment import Deployment, create_deployment
from tools.benchmarks.fleet import fleet
from tools.benchmarks.fleet_log import append_fleet
from tools.benchmarks.queries import LOOK_S, START_TIMEOUT_S
from tools.benchmarks.report import print_progress
from tools.lab.layout import DomainPlan

DOMAIN = "global"


@contextmanager
def recorded_fleet(nodes: int) -> Iterator[Deployment]:
    """Runs the controller, and waits until its lists are complete. Raises `RuntimeError` if they lack a node."""
    with create_deployment([DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")]) as deployment:
        began_s = time.monotonic()
        deployment.start_all()
        append_fleet(deployment, DOMAIN, fleet(nodes, int(time.time())))
        process = deployment.start_controller(DOMAIN)
        deployment.wait_for_leader(DOMAIN, START_TIMEOUT_S)
        if (listed := count_nodes(deployment)) != nodes:
            raise RuntimeError(f"the controller lists {listed} nodes, not {nodes}")
        print_progress(f"process {process.pid} lists {nodes} nodes after {time.monotonic() - began_s:.0f} s")
        yield deployment


def count_nodes(deployment: Deployment, matching: str = "") -> int:
    """Returns how many nodes match a filter, as soon as the lists are up to date."""
    request = node_pb2.ListNodesRequest(
        domain=DOMAIN, include_subtree=True, filter=matching, page_size=1, view=node_pb2.NODE_VIEW_FULL
    )
    while (page := deployment.call(DOMAIN, request)).read_model.pending_node_count:
        time.sleep(LOOK_S)
    return int(page.total_size)
