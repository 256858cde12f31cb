"""The fleet graph: the neighbourhood of a vertex, the impact of its failure, and the paths between two vertices.

The verbs for declared edges are in `relationships`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click
from click.core import ParameterSource
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.fleet.graph_drawing import (
    dot_lines,
    draw_domains,
    draw_tree,
    health_word,
    start_of,
)
from souverix.cli.commands.fleet.graph_watching import watch_graph
from souverix.cli.global_options import Format
from souverix.cli.output.output import styled
from souverix.cli.output.table import Key
from souverix.cli.requests import fill, send
from souverix.cli.results import (
    Columns,
    cells,
    coloured,
    note_freshness,
    present,
    present_rows,
    show_table,
)
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import Decorator, option
from souverix.v1 import graph_pb2

EDGES: Columns = {Key("FROM"): start_of, Key("TO"): "to", "TYPE": "type", "HEALTH": health_word}
IMPACTS: Columns = {
    "VERTEX": "vertex",
    "LOSES": "edge_type",
    "LOST": lambda impact: styled("yes", "red") if impact.lost else "no",
    "DISTANCE": "distance",
    "VIA": "via",
    "REMAINING": "remaining",
    "BYPASSES": "bypasses",
}

COLLECTIONS = ("domains", "controllers", "nodes", "trust-domains")

_NOT_GROUPED = ("depth", "edge_types", "vertex_kinds", "direction", "limit", "watch")


type_option = option(
    "--type",
    "Only edges of this type. Repeatable; one must match.",
    "edge_types",
    multiple=True,
    type=options.EnumChoice(graph_pb2.EdgeType),
)
direction_option = option(
    "--direction",
    "Direction in which edges are followed.",
    type=options.EnumChoice(graph_pb2.EdgeDirection),
    default="both",
)


def depth_option(default: int, help: str) -> Decorator:
    """Returns --depth, a number of edges. Controllers accept at most 32."""
    return option("--depth N", help, type=click.IntRange(1, 32), default=default)


def resolve_vertex(vertex: str, call: Callable[[str], Any]) -> Any:
    """Returns the answer for a vertex. A name without prefix is tried as a domain, then as a node."""
    if not vertex or vertex.partition("/")[0] in COLLECTIONS:
        return call(vertex)
    try:
        return call(f"domains/{vertex}")
    except Refused as refused:
        if refused.code is not StatusCode.NOT_FOUND:
            raise
        return call(f"nodes/{vertex}")


@verbs.get.command(
    "graph", short_help="Show the fleet graph around a vertex, with the health of each edge."
)
@click.argument("vertex", metavar="[VERTEX]", default="")
@depth_option(2, "Maximum number of edges from the vertex.")
@type_option
@option(
    "--kind",
    "Only vertices of this kind, and only paths through them. Repeatable; one must match.",
    "vertex_kinds",
    multiple=True,
    type=options.EnumChoice(graph_pb2.VertexKind),
)
@direction_option
@option("--grouped", "Show a domain and all below it, with groups in place of single nodes.")
@option("--dot", "Print it in the language of Graphviz.")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(watch=True, of_nodes=True)
@options.limit_option
def get_graph(
    session: Session, vertex: str, grouped: bool, dot: bool, watch: bool, limit: int, **given: Any
) -> None:
    """Show the neighbourhood of a vertex, with the health of each edge. Default: the controller's own domain.

    A vertex is nodes/NAME, domains/NAME, controllers/NAME or trust-domains/NAME. A name without prefix is looked up
    among the domains, then among the nodes.

    \b
    souverixctl get graph edge-zone-a1 --depth 1
    souverixctl get graph region-a --grouped
    souverixctl get graph a1-gw-1 --type signaling --type media --direction out
    souverixctl get graph region-a --kind domain --kind controller --watch
    souverixctl get graph region-a --kind domain --kind controller --dot > fleet.dot
    """
    vertex = projections.one_target(vertex, given["domain"], "domains/")
    source = click.get_current_context().get_parameter_source
    if grouped and any(source(name) is ParameterSource.COMMANDLINE for name in _NOT_GROUPED):
        raise BadInput(
            "--grouped cannot be combined with --depth, --type, --kind, --direction, --limit or --watch",
            "remove one of them",
        )
    if watch:
        options.refuse_past(given)
        if dot or session.output.rows_only:
            raise BadInput(
                "--watch cannot be combined with --dot, -o name or -o csv", "remove one of them"
            )
        _watch(session, vertex, given)
        return
    request = graph_pb2.GetGraphRequest()

    def call(root: str) -> graph_pb2.GetGraphResponse:
        fill(request, {**given, "root": root})
        return session.connection.fetch_all(request, limit)

    reply: Any
    if grouped:
        given["domain"] = vertex.removeprefix("domains/")
        reply = send(session, graph_pb2.GetGroupedGraphRequest(include_subtree=True), given)
    else:
        reply = resolve_vertex(vertex, call)
    if session.output.prints_names:
        for each in reply.vertices:
            session.output.name(each.name)
    elif session.output.rows_only:
        show_table(session, EDGES, reply.edges, "no edges")
    elif dot and session.output.is_table:
        for line in dot_lines(reply):
            session.output.line(Text(line))
    else:
        draw = draw_domains if grouped else draw_tree
        present(session, reply, lambda: session.output.show(draw(reply)))
    if reply.truncated and grouped:
        session.output.warn("the result is incomplete: start further down in the tree")
    elif reply.truncated:
        session.output.warn(
            "the result is incomplete: the controller returns at most 10,000 vertices; start further down in the tree,"
            " or use --type, --kind or --depth"
        )
    if not dot:
        note_freshness(session, reply)


def _watch(session: Session, vertex: str, option_values: dict[str, Any]) -> None:
    def fetch_root(root: str) -> graph_pb2.GetGraphResponse:
        request = graph_pb2.GetGraphRequest(root=root, depth=1, page_size=1)
        return session.connection.call(request)

    request = graph_pb2.WatchGraphRequest(root=resolve_vertex(vertex, fetch_root).vertices[0].name)
    fill(request, option_values)
    watch_graph(session, request)


@verbs.get.command("impact")
@click.argument("vertex", metavar="VERTEX")
@option(
    "--type",
    "Only losses of this kind. Repeatable. Default: all three.",
    "edge_types",
    multiple=True,
    type=click.Choice(["signaling", "media", "control"], case_sensitive=False),
)
@depth_option(32, "Maximum number of edges from the vertex to what it affects.")
@options.limit_option
@listing.options()
def impact(session: Session, vertex: str, limit: int, **given: Any) -> None:
    """Show what depends on a vertex: who loses what if it fails, also indirectly.

    LOST means that no other edge of this type remains. A domain fails with everything in it.

    \b
    souverixctl get impact a1-relay-1
    souverixctl get impact domains/edge-zone-a1 --type signaling
    """
    request = graph_pb2.GetImpactRequest()

    def call(name: str) -> graph_pb2.GetImpactResponse:
        fill(request, {**given, "vertex": name})
        return session.connection.fetch_all(request, limit)

    reply = resolve_vertex(vertex, call)
    present_rows(session, reply, IMPACTS, reply.impacts, "nothing depends on it")
    if reply.truncated:
        session.output.warn(
            "the result is incomplete: the controller returns at most 10,000 vertices"
        )
    note_freshness(session, reply)


@verbs.get.command("paths")
@click.argument("start", metavar="FROM")
@click.argument("end", metavar="TO")
@type_option
@direction_option
@depth_option(8, "Maximum number of edges in a path.")
@option("--limit N", "Maximum number of paths.", "max_paths", type=click.IntRange(1, 16), default=3)
@listing.options(formats=[Format.CSV])
def paths(session: Session, start: str, end: str, **given: Any) -> None:
    """Show the shortest paths between two vertices, with the health of each edge. Names without prefix are nodes.

    Without --type, paths use the edge types signaling, media, control and bypass.

    \b
    souverixctl get paths a1-gw-1 a1-core-1
    """
    ends = {"from": _as_node(start), "to": _as_node(end)}
    reply = send(session, graph_pb2.FindPathsRequest(), {**given, **ends})

    def show_paths() -> None:
        for number, path in enumerate(reply.paths, 1):
            session.output.line(styled(f"{number}.", "bold"), styled(ends["from"]))
            for edge in path.edges:
                session.output.line(
                    "  ",
                    styled(f"{start_of(edge)} → {edge.to}"),
                    styled(enum_field_name(edge, "type").lower(), "cyan"),
                    coloured(health_word(edge)),
                )
        if not reply.paths:
            session.output.note(f"no path with at most {counted(given['depth'], 'edge')}")

    if session.output.rows_only:
        rows = [
            [str(number), *cells(EDGES, edge)]
            for number, path in enumerate(reply.paths, 1)
            for edge in path.edges
        ]
        session.output.table(("PATH", *EDGES), rows, "no path")
    else:
        present(session, reply, show_paths)
    if reply.truncated:
        session.output.warn("the search reached its limit: there may be more paths")


def _as_node(name: str) -> str:
    return name if name.partition("/")[0] in COLLECTIONS else f"nodes/{name}"
