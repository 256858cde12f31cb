"""Tracks whether a result was computed from a node index (the controller's read model) that was behind.

A controller tracks this for each RPC, and reports it in the response's trailing metadata. The console tracks it for
each page, across all the RPCs that load the page. Individual handlers and pages therefore cannot forget to report it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

#: Trailing metadata key for the number of nodes whose latest changes a response may lack. Omitted if there are none.
PENDING_NODES_METADATA = "souverix-pending-nodes"


@dataclass
class IndexLag:
    """The highest number of pending nodes that any read of the index has found."""

    pending_node_count: int = 0


_TRACKED_LAG: ContextVar[IndexLag | None] = ContextVar("index_lag", default=None)


@contextmanager
def track_index_lag() -> Iterator[IndexLag]:
    """Collects the lag that is recorded inside the block, including by tasks that the block starts."""
    lag = IndexLag()
    token = _TRACKED_LAG.set(lag)
    try:
        yield lag
    finally:
        _TRACKED_LAG.reset(token)


def record_index_lag(pending_node_count: int) -> None:
    """Records a read of the index. Has no effect outside `track_index_lag`."""
    if lag := _TRACKED_LAG.get():
        lag.pending_node_count = max(lag.pending_node_count, pending_node_count)
