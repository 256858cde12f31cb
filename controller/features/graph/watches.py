"""Watches of the fleet graph: send what is around a vertex, a bookmark, and then changes.

Health depends on sessions and on silence as well as on commits. So a watch checks at intervals instead of
waiting for a commit. A resume token is a digest of what was shown, not a position in a log.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from typing import Any

from controller.features.graph.reads import GraphReads, GraphSnapshot
from controller.rpc.paging import encode_token, query_digest
from controller.rpc.watching import BOOKMARK_INTERVAL_S, MAX_WATCH_AGE_S, resume_position
from souverix.v1 import graph_pb2

#: Maximum number of watched vertices. As much as a screen can show; a check takes 30 ms.
MAX_WATCHED_VERTICES = 1_000

#: Maximum number of watched edges: a few for each vertex.
MAX_WATCHED_EDGES = 8_000

#: Shortest interval between two checks, in seconds; the same as for overviews.
POLL_INTERVAL_S = 1.0

#: Interval between checks while there are no commits and no changes of sessions, in seconds. These checks
#: find changes that come with time alone.
IDLE_POLL_INTERVAL_S = 5.0


class GraphWatch:
    """One watch. `reads` returns current answers. The value of `marker` changes when something has happened."""

    def __init__(
        self,
        reads: Callable[[], Awaitable[GraphReads]],
        marker: Callable[[], Hashable],
        request: Any,
    ) -> None:
        self._reads = reads
        self._change_marker = marker
        self._request = request
        self._query = query_digest(request)

    async def steps(
        self, resume_token: str, max_age_s: float = MAX_WATCH_AGE_S
    ) -> AsyncIterator[graph_pb2.WatchGraphResponse]:
        """Yields steps until the stream reaches its maximum age. Raises `InvalidWrite`, `NotFound`, `ServiceError`."""
        resumed_digest = resume_position(resume_token, self._query, str) if resume_token else ""
        marker, snapshot = self._change_marker(), await self._snapshot()
        if _digest(snapshot) != resumed_digest:
            for step in _changes(GraphSnapshot({}, {}, snapshot.bookmark), snapshot):
                yield step
        yield self._bookmark(snapshot)
        now = asyncio.get_running_loop().time
        end, bookmark = now() + max_age_s, now() + BOOKMARK_INTERVAL_S
        read_at_s = now()
        while now() < end:
            await asyncio.sleep(min(POLL_INTERVAL_S, end - now()))
            before = snapshot
            if self._change_marker() != marker or now() >= read_at_s + IDLE_POLL_INTERVAL_S:
                read_at_s, marker, snapshot = now(), self._change_marker(), await self._snapshot()
            changes = list(_changes(before, snapshot))
            for step in changes:
                yield step
            if changes or now() >= min(bookmark, end):
                bookmark = now() + BOOKMARK_INTERVAL_S
                yield self._bookmark(snapshot)

    async def _snapshot(self) -> GraphSnapshot:
        return (await self._reads()).snapshot(
            self._request, MAX_WATCHED_VERTICES, MAX_WATCHED_EDGES
        )

    def _bookmark(self, snapshot: GraphSnapshot) -> graph_pb2.WatchGraphResponse:
        step = graph_pb2.WatchGraphResponse(bookmark=snapshot.bookmark)
        step.bookmark.resume_token = encode_token(self._query, _digest(snapshot))
        return step


def _changes(before: GraphSnapshot, after: GraphSnapshot) -> Iterator[graph_pb2.WatchGraphResponse]:
    """Yields the differences between two checks. Edges are removed before their vertices, and added after them."""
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
    """Returns a digest of everything that was shown, in its order."""
    hasher = hashlib.sha256(b"1" if snapshot.bookmark.truncated else b"0")
    for message in (*snapshot.vertices.values(), *snapshot.edges.values()):
        hasher.update(message.SerializeToString(deterministic=True))
    return hasher.hexdigest()[:32]
