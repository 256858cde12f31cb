"""Fills a deployment's zone with the load generator's nodes, and checks what the zone has recorded."""

import time
from collections.abc import Sequence
from dataclasses import dataclass

from souverix.v1 import aspect_names, node_pb2
from tools.benchmarks.client import BATCH_ITEMS, check_batches
from tools.benchmarks.deployment import Deployment
from tools.benchmarks.report import print_progress
from tools.benchmarks.swarm.driver import Swarm
from tools.benchmarks.swarm.nodes import create_node_request, node_id

#: The number of concurrent first connections: enough to keep a controller busy without overloading it.
FIRST_CONTACTS = 32

#: A wait for nodes fails if they fall behind a linear schedule, from none at `GRACE_S` to all at `LIMIT_S`.
GRACE_S = 45.0
LIMIT_S = 300.0

#: Nodes whose history is read to check their reports.
CHECKED_NODES = 20

#: The intervals for printing progress and for polling the controller.
SAY_S = 15.0
ASK_S = 0.25


@dataclass(slots=True)
class LinkedZone:
    """A domain and its nodes. `leader` is the index of the replica to query."""

    deployment: Deployment
    domain: str
    swarm: Swarm
    leader: int = 1
    #: The time that all nodes have to connect.
    connect_timeout_s: float = LIMIT_S

    def grow(self, size: int) -> bool:
        """Creates nodes until there are `size`, and connects them. Returns whether all are live."""
        added = self.swarm.grow(size)
        self.deployment.wait_for_leader(self.domain)
        for at in range(0, len(added), BATCH_ITEMS):
            items = map(create_node_request, added[at : at + BATCH_ITEMS])
            request = node_pb2.BatchCreateNodesRequest(items=items)
            reply = self.deployment.call(self.domain, request, self.leader)
            check_batches([reply.SerializeToString()])
        began_s = time.monotonic()
        self.swarm.start(added, FIRST_CONTACTS)
        is_full = self.wait_until_linked(began_s)
        print_progress(f"{self.swarm.counters().live} nodes after {time.monotonic() - began_s:.0f} s")
        return is_full

    def fill(self, size: int) -> None:
        """Like `grow`, and waits until the controller shows them. Raises `RuntimeError` unless all are live."""
        if not (self.grow(size) and self.wait_until_shown_live(time.monotonic())):
            raise RuntimeError(f"only {self.swarm.counters().live} of {size} nodes are live")

    def wait_until_linked(self, began_s: float) -> bool:
        """Waits until all nodes know that they are live. Returns False if they connect too slowly."""
        printed_s = began_s
        while not self.swarm.wait(lambda now: now.live == self.swarm.size, 1.0):
            now_s, counters = time.monotonic(), self.swarm.counters()
            expected_share = (now_s - began_s - GRACE_S) / (self.connect_timeout_s - GRACE_S)
            if counters.live / self.swarm.size < expected_share:
                return False
            if now_s - printed_s > SAY_S:
                printed_s = now_s
                print_progress(f"  after {now_s - began_s:.0f} s: {counters}")
        return True

    def wait_until_shown_live(self, began_s: float) -> bool:
        """Waits until the controller, too, lists all nodes as LIVE. Returns False at `LIMIT_S`."""
        while not self.swarm.counters().live == self.swarm.size == self.shown_live():
            if time.monotonic() - began_s > LIMIT_S:
                return False
            time.sleep(ASK_S)
        return True

    def shown_live(self) -> int:
        """Returns how many nodes of the load generator the controller lists as LIVE."""
        request = node_pb2.ListNodesRequest(
            domain=self.domain, filter="mode = LIVE", page_size=1, view=node_pb2.NODE_VIEW_FULL
        )
        return int(self.deployment.call(self.domain, request, self.leader).total_size)

    def check_reports(self, nodes: Sequence[int], at: str = "") -> None:
        """Raises `RuntimeError` unless all reports are acknowledged, and a sample of them is logged exactly once.

        Checks the log of domain `at`, by default the zone's.
        """
        counters = self.swarm.counters()
        if counters.acknowledged_reports != self.swarm.ordered_reports:
            raise RuntimeError(f"not all reports are acknowledged: {counters}")
        for number in nodes[:: max(1, len(nodes) // CHECKED_NODES)]:
            request = node_pb2.ListEventsRequest(
                node=node_id(number), aspects=[aspect_names.ACTUAL_STATE, aspect_names.INVENTORY], page_size=1000
            )
            events = self.deployment.call(at or self.domain, request, self.leader).events
            sequences = sorted(event.record.report_sequence for event in events)
            if sequences != list(range(1, self.swarm.reports_of(number) + 1)):
                raise RuntimeError(f"the log has the reports {sequences} of {request.node}")
