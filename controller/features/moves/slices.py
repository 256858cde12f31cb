"""Reads all nodes of a domain without holding up the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TypeVar

from federation.state.scan import StateScan
from federation.state.state import FederationState

T = TypeVar("T")

#: Nodes that are read before other tasks may run: some tens of milliseconds.
NODES_PER_SLICE = 100


async def over_nodes(
    state: FederationState, domain: str, find: Callable[[StateScan, list[str]], Iterable[T]]
) -> list[T]:
    """Returns what `find` makes of all nodes that were ever in a domain. It gets their subjects in slices."""
    subjects, found = list(state.subjects_of(domain, "nodes")), list[T]()
    for start in range(0, len(subjects), NODES_PER_SLICE):
        some = subjects[start : start + NODES_PER_SLICE]
        found += find(StateScan(state, some), some)
        await asyncio.sleep(0)
    return found
