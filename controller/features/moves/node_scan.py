"""Scans all nodes of a domain without blocking the event loop."""

import asyncio
from collections.abc import Callable, Iterable

from federation.state.scan import StateScan
from federation.state.state import FederationState

#: Number of nodes to read before yielding to the event loop (tens of milliseconds of work).
NODES_PER_SLICE = 100


async def scan_nodes[T](
    state: FederationState, domain: str, find: Callable[[StateScan, list[str]], Iterable[T]]
) -> list[T]:
    """Calls `find` on batches of a domain's current and former node subjects, and returns the combined results."""
    subjects, results = list(state.iter_subjects(domain, "nodes")), list[T]()
    for start in range(0, len(subjects), NODES_PER_SLICE):
        batch = subjects[start : start + NODES_PER_SLICE]
        results += find(StateScan(state, batch), batch)
        await asyncio.sleep(0)
    return results
