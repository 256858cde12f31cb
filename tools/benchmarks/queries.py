"""Measures the latency of fleet-wide queries on a running controller: overviews and filtered pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import grpc

from souverix.client import Client, Context
from souverix.v1 import domain_pb2, node_pb2
from tools.lab.stubs import Stub

#: Filters as operators write them: one column, several, text, versions, labels, ages. They are used in turn.
FILTERS = (
    "mode = AUTONOMOUS",
    "phase = ACTIVE AND drift.state = DRIFTING",
    "version < 1.4.7 AND mode = EDGE_CACHED",
    "tags:lab AND health = DEGRADED",
    "stale_by > 20s AND NOT conflicted",
    "id = zone-00* AND severity >= MEDIUM",
)

PAGE_SIZE = 100

#: Maximum size of a reply: a page of nodes with their inventories.
CHANNEL_OPTIONS = [("grpc.max_receive_message_length", 16 * 1024 * 1024)]

#: Maximum time for the replay and for the first reading of all nodes, in seconds: half an hour for a million on a
#: slow machine.
START_TIMEOUT_S = 3_600.0

#: The polling interval while the controller reads its nodes.
LOOK_S = 0.5

#: Number of calls before the measurement, which open connections and fill caches.
WARM_UP = 3


def overview_latencies(address: str, calls: int) -> list[float]:
    """Repeatedly reads the root and its children with statistics. Returns the latencies in seconds."""
    request = domain_pb2.ListDomainsRequest(domain="global", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    return asyncio.run(_latencies(address, "ListDomains", [request], calls))


def filtered_page_latencies(address: str, calls: int, filters: Sequence[str] = FILTERS) -> list[float]:
    """Repeatedly reads filtered pages of 100 nodes. Returns the latencies in seconds."""
    requests = [
        node_pb2.ListNodesRequest(
            domain="global", include_subtree=True, filter=text, page_size=PAGE_SIZE, view=node_pb2.NODE_VIEW_FULL
        )
        for text in filters
    ]
    return asyncio.run(_latencies(address, "ListNodes", requests, calls))


async def _latencies(address: str, method: str, requests: Sequence[Any], calls: int) -> list[float]:
    async with grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS) as channel:
        stub: Any = Stub(channel)
        call: Callable[[Any], Awaitable[Any]] = getattr(stub, method)
        for number in range(WARM_UP):
            await call(requests[number % len(requests)])
        taken = []
        for number in range(calls):
            began_s = time.perf_counter()
            await call(requests[number % len(requests)])
            taken.append(time.perf_counter() - began_s)
        return taken


def wait_until_read(address: str, nodes: int) -> None:
    """Waits until the overview and a filtered page of a controller are complete. Raises `TimeoutError`."""
    overview = domain_pb2.ListDomainsRequest(domain="global", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    page = node_pb2.ListNodesRequest(
        domain="global", include_subtree=True, filter=FILTERS[0], page_size=PAGE_SIZE, view=node_pb2.NODE_VIEW_FULL
    )
    end_s = time.perf_counter() + START_TIMEOUT_S
    with Client(Context(server=address, timeout_s=START_TIMEOUT_S)) as client:
        while time.perf_counter() < end_s:
            counted = client.call(overview)
            if not counted.read_model.pending_node_count:
                listed = client.call(page)
                if not listed.read_model.pending_node_count:
                    assert counted.domains[0].summary.subtree_node_count == nodes
                    return
            time.sleep(LOOK_S)
    raise TimeoutError(f"not all nodes were read within {START_TIMEOUT_S:.0f} s")
