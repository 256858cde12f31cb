"""Watches the fleet graph: draws it once, then prints each change."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.text import Text

from souverix.cli.commands.fleet.graph_drawing import draw_tree, edge_line, start_of, vertex_line
from souverix.cli.results import note_freshness
from souverix.cli.session import Session
from souverix.v1 import graph_pb2

#: The name of a vertex, or what identifies an edge.
Key = str | tuple[str, str, int, str]


def watch_graph(session: Session, request: graph_pb2.WatchGraphRequest) -> None:
    """Shows the graph for `request`, then every change, until the reader stops. Raises Refused."""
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
                "the result is incomplete: a watch shows only the nearest 1,000 vertices; start further down in the"
                " tree, or use --type, --kind or --depth"
            )


class _GraphView:
    """The graph that the reader has seen so far."""

    def __init__(self) -> None:
        self._items: dict[Key, Any] = {}
        #: Items from an earlier stream that this stream has not confirmed yet. None before its first step.
        self._unconfirmed: set[Key] | None = None
        self._drawn = False
        self.is_first_bookmark = False
        self.warned = False

    def opened(self) -> None:
        """Notes that a new stream starts. It either continues, or repeats the whole graph."""
        self._unconfirmed = None

    def snapshot(self) -> graph_pb2.GetGraphResponse:
        """Returns the whole graph, nearest vertices first."""
        vertices = [each for key, each in self._items.items() if isinstance(key, str)]
        edges = [each for key, each in self._items.items() if not isinstance(key, str)]
        vertices.sort(key=lambda vertex: (vertex.distance, vertex.name))
        return graph_pb2.GetGraphResponse(vertices=vertices, edges=edges)

    def apply(self, step: graph_pb2.WatchGraphResponse) -> Iterator[Text]:
        """Applies a step. After the graph was drawn, yields a line for each change."""
        kind = step.WhichOneof("step")
        if self._unconfirmed is None:
            self._unconfirmed = set() if kind == "bookmark" else set(self._items)
        self.is_first_bookmark = False
        if kind == "vertex" or kind == "edge":
            item = getattr(step, kind)
            key = _key_of(item)
            before = self._items.get(key)
            self._items[key] = item
            self._unconfirmed.discard(key)
            if self._drawn and before != item:
                yield Text("~ " if before else "+ ").append_text(_line(item, before))
        elif kind == "bookmark":
            for removed in sorted(self._unconfirmed, key=str):
                yield from self._drop(removed)
            self._unconfirmed.clear()
            self.is_first_bookmark, self._drawn = not self._drawn, True
        elif kind is not None:
            yield from self._drop(step.removed_vertex or _key_of(step.removed_edge))

    def _drop(self, key: Key) -> Iterator[Text]:
        removed = self._items.pop(key, None)
        if removed is not None:
            if isinstance(removed, graph_pb2.Edge):
                removed.ClearField("health")
            yield Text("- ").append_text(_line(removed))


def _key_of(item: Any) -> Key:
    if isinstance(item, graph_pb2.Vertex):
        return item.name
    return (start_of(item), item.to, item.type, item.relationship)


def _line(item: Any, before: Any = None) -> Text:
    return vertex_line(item) if isinstance(item, graph_pb2.Vertex) else edge_line(item, before)
