"""Commands that query the fleet graph: a vertex's neighbourhood and its failure impact.

The commands that manage declared edges are in `relationships`.
"""

from collections.abc import Callable, Iterator
from typing import Any

import click
from click.core import ParameterSource
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.fleet.graph_drawing import (
    draw_domains,
    draw_tree,
    edge_health,
    edge_source,
    format_edge,
    format_vertex,
    render_dot,
)
from souverix.cli.output.output import styled
from souverix.cli.output.table import Key
from souverix.cli.requests import apply_options, send
from souverix.cli.results import Columns, present, present_rows, print_data_age, show_table
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.settings.options import Decorator, option
from souverix.v1 import graph_pb2

EDGE_COLUMNS: Columns = {Key("FROM"): edge_source, Key("TO"): "to", "TYPE": "type", "HEALTH": edge_health}
IMPACT_COLUMNS: Columns = {
    "VERTEX": "vertex",
    "EDGE TYPE": "edge_type",
    "LOST": lambda impact: styled("yes", "red") if impact.lost else "no",
    "DISTANCE": "distance",
    "VIA": "via",
    "REMAINING": "remaining",
    "BYPASSES": "bypasses",
}

VERTEX_COLLECTIONS = ("domains", "controllers", "nodes", "trust-domains")

_OPTIONS_INCOMPATIBLE_WITH_GROUPED = ("depth", "edge_types", "vertex_kinds", "direction", "limit", "watch")


type_option = option(
    "--type",
    "Include only edges of this type. Repeatable.",
    "edge_types",
    multiple=True,
    type=options.EnumChoice(graph_pb2.EdgeType),
)
direction_option = option(
    "--direction",
    "Direction in which to follow edges.",
    type=options.EnumChoice(graph_pb2.EdgeDirection),
    default="both",
)
#: A vertex name, or an edge's (source, target, type, relationship).
GraphItemKey = str | tuple[str, str, int, str]


def depth_option(default: int, help: str) -> Decorator:
    """Returns a --depth option, measured in edges. Controllers accept a depth of at most 32."""
    return option("--depth N", help, type=click.IntRange(1, 32), default=default)


def query_vertex(vertex: str, query: Callable[[str], Any]) -> Any:
    """Calls `query` with the vertex's full name and returns the result. An unqualified name is tried first as a domain,
    then as a node.
    """
    if not vertex or vertex.partition("/")[0] in VERTEX_COLLECTIONS:
        return query(vertex)
    try:
        return query(f"domains/{vertex}")
    except ApiError as error:
        if error.code is not StatusCode.NOT_FOUND:
            raise
        return query(f"nodes/{vertex}")


@verbs.get.command("graph", short_help="Show the fleet graph around a vertex, with the health of each edge.")
@click.argument("vertex", metavar="[VERTEX]", default="")
@depth_option(2, "Maximum number of edges from the vertex.")
@type_option
@option(
    "--kind",
    "Include and traverse only vertices of this kind. Repeatable.",
    "vertex_kinds",
    multiple=True,
    type=options.EnumChoice(graph_pb2.VertexKind),
)
@direction_option
@option("--grouped", "Show a domain and all its subdomains, with nodes aggregated into groups.")
@option("--dot", "Print the graph in Graphviz DOT format.")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, has_node_filter=True)
@options.limit_option
def get_graph(
    session: Session, vertex: str, grouped: bool, dot: bool, watch: bool, limit: int, **option_values: Any
) -> None:
    """Show the fleet graph around a vertex, with the health of each edge.

    VERTEX is nodes/NAME, domains/NAME, controllers/NAME or trust-domains/NAME, and defaults to the controller's own
    domain. A bare name is looked up as a domain first, then as a node.

    \b
    souverixctl get graph edge-zone-a1 --depth 1
    souverixctl get graph region-a --grouped
    souverixctl get graph a1-gw-1 --type signaling --type media --direction out
    souverixctl get graph region-a --kind domain --kind controller --watch
    souverixctl get graph region-a --kind domain --kind controller --dot > fleet.dot
    """
    vertex = projections.resolve_target(vertex, option_values["domain"], "domains/")
    source = click.get_current_context().get_parameter_source
    if grouped and any(source(name) is ParameterSource.COMMANDLINE for name in _OPTIONS_INCOMPATIBLE_WITH_GROUPED):
        raise BadInput("--grouped cannot be combined with --depth, --type, --kind, --direction, --limit or --watch")
    if watch:
        options.reject_as_of(option_values)
        if dot or session.output.rows_only:
            raise BadInput("--watch cannot be combined with --dot, -o name or -o csv")
        _watch_vertex(session, vertex, option_values)
        return
    request = graph_pb2.GetGraphRequest()

    def call(root: str) -> graph_pb2.GetGraphResponse:
        apply_options(request, {**option_values, "root": root})
        return session.connection.fetch_all(request, limit)

    reply: Any
    try:
        if grouped:
            option_values["domain"] = vertex.removeprefix("domains/")
            reply = send(session, graph_pb2.GetGroupedGraphRequest(include_subtree=True), option_values)
        else:
            reply = query_vertex(vertex, call)
    except ApiError as error:
        # Only the grouped graph of a given domain needs no role in the controller's own domain.
        if error.code is StatusCode.PERMISSION_DENIED and "role" in error.metadata and not (grouped and vertex):
            error.next_step = (
                "pick a domain that you may view, and run `souverixctl get graph DOMAIN --grouped`; "
                "`souverixctl auth whoami` lists your roles"
            )
        raise
    if session.output.prints_names:
        for found_vertex in reply.vertices:
            session.output.name(found_vertex.name)
    elif session.output.rows_only:
        show_table(session, EDGE_COLUMNS, reply.edges, "no edges")
    elif dot and session.output.is_table:
        for line in render_dot(reply):
            session.output.line(Text(line))
    else:
        draw = draw_domains if grouped else draw_tree
        present(session, reply, lambda: session.output.show(draw(reply)))
    if reply.truncated and grouped:
        session.output.warn("the result is truncated; start from a subdomain")
    elif reply.truncated:
        session.output.warn(
            "the result is truncated at 10,000 vertices; start from a subdomain, or narrow the query "
            "with --type, --kind or --depth"
        )
    if not dot:
        print_data_age(session, reply)


def _watch_vertex(session: Session, vertex: str, option_values: dict[str, Any]) -> None:
    def fetch_root(root: str) -> graph_pb2.GetGraphResponse:
        request = graph_pb2.GetGraphRequest(root=root, depth=1, page_size=1)
        return session.connection.call(request)

    request = graph_pb2.WatchGraphRequest(root=query_vertex(vertex, fetch_root).vertices[0].name)
    apply_options(request, option_values)
    watch_graph(session, request)


@verbs.get.command("impact")
@click.argument("vertex", metavar="VERTEX")
@option(
    "--type",
    "Show only the impact on edges of this type. Repeatable. Default: all types.",
    "edge_types",
    multiple=True,
    type=click.Choice(["signaling", "media", "control"], case_sensitive=False),
)
@depth_option(32, "Maximum number of edges between the failed vertex and an affected vertex.")
@options.limit_option
@listing.options()
def get_impact(session: Session, vertex: str, limit: int, **option_values: Any) -> None:
    """Show which vertices would be affected, directly or indirectly, if a vertex failed.

    LOST means that the affected vertex would have no edge of that type left. If VERTEX is a domain, everything in the
    domain is assumed to fail.

    \b
    souverixctl get impact a1-relay-1
    souverixctl get impact domains/edge-zone-a1 --type signaling
    """
    request = graph_pb2.GetImpactRequest()

    def call(name: str) -> graph_pb2.GetImpactResponse:
        apply_options(request, {**option_values, "vertex": name})
        return session.connection.fetch_all(request, limit)

    reply = query_vertex(vertex, call)
    present_rows(session, reply, IMPACT_COLUMNS, reply.impacts, "nothing depends on this vertex")
    if reply.truncated:
        session.output.warn("the result is truncated at 10,000 vertices")
    print_data_age(session, reply)


def watch_graph(session: Session, request: graph_pb2.WatchGraphRequest) -> None:
    """Prints the graph for `request`, then prints each change until interrupted. Raises ApiError."""
    view = _GraphView()
    replies = session.connection.watch(request, opened=view.on_stream_opened)
    for reply in replies:
        if not session.output.is_table:
            session.output.stream_message(reply)
            continue
        for line in view.apply(reply):
            session.output.line(line)
        if view.is_first_bookmark:
            session.output.show(draw_tree(view.snapshot()))
            print_data_age(session, reply.bookmark)
        if reply.bookmark.truncated and not view.has_warned:
            view.has_warned = True
            session.output.warn(
                "the result is truncated to the nearest 1,000 vertices; start from a subdomain, or "
                "narrow the watch with --type, --kind or --depth"
            )


class _GraphView:
    """A local copy of the watched graph, used to work out what each response changes."""

    def __init__(self) -> None:
        self._items: dict[GraphItemKey, Any] = {}
        #: Items from a previous stream that the current stream has not resent yet. None until the current stream's
        #: first response arrives.
        self._unconfirmed_keys: set[GraphItemKey] | None = None
        self._is_drawn = False
        self.is_first_bookmark = False
        self.has_warned = False

    def on_stream_opened(self) -> None:
        """Handles the start of a new stream, which either resumes the previous stream or resends the whole graph."""
        self._unconfirmed_keys = None

    def snapshot(self) -> graph_pb2.GetGraphResponse:
        """Returns the whole graph, nearest vertices first."""
        vertices = [item for key, item in self._items.items() if isinstance(key, str)]
        edges = [item for key, item in self._items.items() if not isinstance(key, str)]
        vertices.sort(key=lambda vertex: (vertex.distance, vertex.name))
        return graph_pb2.GetGraphResponse(vertices=vertices, edges=edges)

    def apply(self, response: graph_pb2.WatchGraphResponse) -> Iterator[Text]:
        """Applies a watch response. Once the initial graph has been drawn, yields one line per change."""
        kind = response.WhichOneof("step")
        if self._unconfirmed_keys is None:
            self._unconfirmed_keys = set() if kind == "bookmark" else set(self._items)
        self.is_first_bookmark = False
        if kind == "vertex" or kind == "edge":
            item = getattr(response, kind)
            key = _item_key(item)
            previous_item = self._items.get(key)
            self._items[key] = item
            self._unconfirmed_keys.discard(key)
            if self._is_drawn and previous_item != item:
                yield Text("~ " if previous_item else "+ ").append_text(_format_item(item, previous_item))
        elif kind == "bookmark":
            for removed_key in sorted(self._unconfirmed_keys, key=str):
                yield from self._drop(removed_key)
            self._unconfirmed_keys.clear()
            self.is_first_bookmark, self._is_drawn = not self._is_drawn, True
        elif kind is not None:
            yield from self._drop(response.removed_vertex or _item_key(response.removed_edge))

    def _drop(self, key: GraphItemKey) -> Iterator[Text]:
        """Removes a vertex or edge from the local graph, and yields a line that reports the removal."""
        removed_item = self._items.pop(key, None)
        if removed_item is not None:
            if isinstance(removed_item, graph_pb2.Edge):
                removed_item.ClearField("health")
            yield Text("- ").append_text(_format_item(removed_item))


def _item_key(item: Any) -> GraphItemKey:
    if isinstance(item, graph_pb2.Vertex):
        return item.name
    return edge_source(item), item.to, item.type, item.relationship


def _format_item(item: Any, previous_item: Any = None) -> Text:
    return format_vertex(item) if isinstance(item, graph_pb2.Vertex) else format_edge(item, previous_item)
