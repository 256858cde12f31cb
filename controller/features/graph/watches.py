"""Implements graph watches, which send the subgraph around a vertex, a bookmark, and then changes.

A watch polls instead of waiting for commits, because health also depends on sessions and timeouts. The resume token is
a digest of the last snapshot sent, not a log position.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from typing import Any

from controller.features.graph.reads import GraphReader, GraphSnapshot
from controller.rpc.paging import encode_token, query_digest
from controller.rpc.watches import BOOKMARK_INTERVAL_S, MAX_WATCH_AGE_S, resume_position
from souverix.v1 import graph_pb2

#: Maximum number of watched vertices. A screen cannot show more, and a snapshot of this size takes 30 ms.
MAX_WATCHED_VERTICES = 1_000

#: Maximum number of watched edges: a few for each vertex.
MAX_WATCHED_EDGES = 8_000

#: Minimum interval between snapshots, in seconds. Overview watches use the same interval.
POLL_INTERVAL_S = 1.0

#: Interval between snapshots when there are no commits or session changes, in seconds. These snapshots detect
#: time-dependent changes.
IDLE_POLL_INTERVAL_S = 5.0


class GraphWatch:
    """A single graph watch stream. `change_marker` returns a new value after any change."""

    def __init__(
        self, create_reader: Callable[[], Awaitable[GraphReader]], change_marker: Callable[[], Hashable], request: Any
    ) -> None:
        self._create_reader = create_reader
        self._change_marker = change_marker
        self._request = request
        self._query = query_digest(request)

    async def stream(
        self, resume_token: str, max_age_s: float = MAX_WATCH_AGE_S
    ) -> AsyncIterator[graph_pb2.WatchGraphResponse]:
        """Yields responses for `max_age_s` seconds. Raises `InvalidWrite`, `NotFound` or `ServiceError`."""
        resumed_digest = resume_position(resume_token, self._query, str) if resume_token else ""
        marker, snapshot = self._change_marker(), await self._snapshot()
        if _digest(snapshot) != resumed_digest:
            for response in _diff_snapshots(GraphSnapshot({}, {}, snapshot.bookmark), snapshot):
                yield response
        yield self._bookmark(snapshot)
        clock = asyncio.get_running_loop().time
        deadline_s, next_bookmark_s = clock() + max_age_s, clock() + BOOKMARK_INTERVAL_S
        read_at_s = clock()
        while clock() < deadline_s:
            await asyncio.sleep(min(POLL_INTERVAL_S, deadline_s - clock()))
            previous_snapshot = snapshot
            if self._change_marker() != marker or clock() >= read_at_s + IDLE_POLL_INTERVAL_S:
                read_at_s, marker, snapshot = clock(), self._change_marker(), await self._snapshot()
            changes = list(_diff_snapshots(previous_snapshot, snapshot))
            for response in changes:
                yield response
            if changes or clock() >= min(next_bookmark_s, deadline_s):
                next_bookmark_s = clock() + BOOKMARK_INTERVAL_S
                yield self._bookmark(snapshot)

    async def _snapshot(self) -> GraphSnapshot:
        return (await self._create_reader()).snapshot(self._request, MAX_WATCHED_VERTICES, MAX_WATCHED_EDGES)

    def _bookmark(self, snapshot: GraphSnapshot) -> graph_pb2.WatchGraphResponse:
        response = graph_pb2.WatchGraphResponse(bookmark=snapshot.bookmark)
        response.bookmark.resume_token = encode_token(self._query, _digest(snapshot))
        return response


def _diff_snapshots(before: GraphSnapshot, after: GraphSnapshot) -> Iterator[graph_pb2.WatchGraphResponse]:
    """Yields the differences between two snapshots. Edges are removed before their vertices, and added after them."""
    for edge, edge_message in before.edges.items():
        if edge not in after.edges:
            edge_message.ClearField("health")
            yield graph_pb2.WatchGraphResponse(removed_edge=edge_message)
    for vertex in before.vertices:
        if vertex not in after.vertices:
            yield graph_pb2.WatchGraphResponse(removed_vertex=vertex)
    for vertex, message in after.vertices.items():
        if before.vertices.get(vertex) != message:
            yield graph_pb2.WatchGraphResponse(vertex=message)
    for edge, edge_message in after.edges.items():
        if before.edges.get(edge) != edge_message:
            yield graph_pb2.WatchGraphResponse(edge=edge_message)


def _digest(snapshot: GraphSnapshot) -> str:
    """Returns an order-dependent digest of a snapshot."""
    hasher = hashlib.sha256(b"1" if snapshot.bookmark.truncated else b"0")
    for message in (*snapshot.vertices.values(), *snapshot.edges.values()):
        hasher.update(message.SerializeToString(deterministic=True))
    return hasher.hexdigest()[:32]
