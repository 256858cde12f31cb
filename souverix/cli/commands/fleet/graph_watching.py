"""Watches the fleet graph: draws it once, then prints each change."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.text import Text

from souverix.cli.commands.fleet.graph_drawing import (
    draw_tree,
    edge_source,
    format_edge,
    format_vertex,
)
from souverix.cli.results import note_freshness
from souverix.cli.session import Session
from souverix.v1 import graph_pb2

#: A vertex name, or an edge's (source, target, type, relationship).
GraphItemKey = str | tuple[str, str, int, str]


def watch_graph(session: Session, request: graph_pb2.WatchGraphRequest) -> None:
    """Prints the graph for `request`, then prints each change until interrupted. Raises Refused."""
    view = _GraphView()
    replies = session.connection.watch(request, opened=view.opened)
    for reply in replies:
        if not session.output.is_table:
            session.output.stream_message(reply)
            continue
        for line in view.apply(reply):
            session.output.line(line)
        if view.is_first_bookmark:
            session.output.show(draw_tree(view.snapshot()))
            note_freshness(session, reply.bookmark)
        if reply.bookmark.truncated and not view.warned:
            view.warned = True
            session.output.warn(
                "the result is truncated to the nearest 1,000 vertices; start from a subdomain, or "
                "narrow the watch with --type, --kind or --depth"
            )


class _GraphView:
    """A local copy of the watched graph, used to work out what each response changes."""

    def __init__(self) -> None:
        self._items: dict[GraphItemKey, Any] = {}
        #: Items from a previous stream that the current stream has not resent yet. None until its first response.
        self._unconfirmed: set[GraphItemKey] | None = None
        self._drawn = False
        self.is_first_bookmark = False
        self.warned = False

    def opened(self) -> None:
        """Handles the start of a new stream, which either resumes the previous stream or resends the whole graph."""
        self._unconfirmed = None

    def snapshot(self) -> graph_pb2.GetGraphResponse:
        """Returns the whole graph, nearest vertices first."""
        vertices = [item for key, item in self._items.items() if isinstance(key, str)]
        edges = [item for key, item in self._items.items() if not isinstance(key, str)]
        vertices.sort(key=lambda vertex: (vertex.distance, vertex.name))
        return graph_pb2.GetGraphResponse(vertices=vertices, edges=edges)

    def apply(self, step: graph_pb2.WatchGraphResponse) -> Iterator[Text]:
        """Applies a watch response. Once the initial graph has been drawn, yields one line per change."""
        kind = step.WhichOneof("step")
        if self._unconfirmed is None:
            self._unconfirmed = set() if kind == "bookmark" else set(self._items)
        self.is_first_bookmark = False
        if kind == "vertex" or kind == "edge":
            item = getattr(step, kind)
            key = _item_key(item)
            before = self._items.get(key)
            self._items[key] = item
            self._unconfirmed.discard(key)
            if self._drawn and before != item:
                yield Text("~ " if before else "+ ").append_text(_format_item(item, before))
        elif kind == "bookmark":
            for removed in sorted(self._unconfirmed, key=str):
                yield from self._drop(removed)
            self._unconfirmed.clear()
            self.is_first_bookmark, self._drawn = not self._drawn, True
        elif kind is not None:
            yield from self._drop(step.removed_vertex or _item_key(step.removed_edge))

    def _drop(self, key: GraphItemKey) -> Iterator[Text]:
        removed = self._items.pop(key, None)
        if removed is not None:
            if isinstance(removed, graph_pb2.Edge):
                removed.ClearField("health")
            yield Text("- ").append_text(_format_item(removed))


def _item_key(item: Any) -> GraphItemKey:
    if isinstance(item, graph_pb2.Vertex):
        return item.name
    return (edge_source(item), item.to, item.type, item.relationship)


def _format_item(item: Any, before: Any = None) -> Text:
    return format_vertex(item) if isinstance(item, graph_pb2.Vertex) else format_edge(item, before)
