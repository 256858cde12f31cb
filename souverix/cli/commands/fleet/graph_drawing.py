"""Formats a graph as a text tree, and in Graphviz's DOT language."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from rich.text import Text
from rich.tree import Tree

from souverix.cli.output.output import escape_unprintable, styled
from souverix.cli.results import coloured
from souverix.formatting import counted, enum_field_name
from souverix.v1 import graph_pb2

_HEALTH_STYLES = {"OK": "green", "DEGRADED": "yellow", "DOWN": "red", "UNKNOWN": "magenta"}
_DOT_COLOURS = {"OK": "darkgreen", "DEGRADED": "orange", "DOWN": "red", "UNKNOWN": "gray"}
_DOT_SHAPES = {
    "DOMAIN": "folder", "CONTROLLER": "component", "NODE": "ellipse", "RELAY": "diamond", "TRUST_DOMAIN": "octagon",
}  # fmt: skip
_DOT_STYLES = {"CONTAINS": "dotted", "MEMBER": "dotted", "TRUST": "dotted", "BYPASS": "dashed"}


def start_of(edge: graph_pb2.Edge) -> str:
    """Returns the start of an edge. The name of the field, `from`, is a keyword in Python."""
    start: str = getattr(edge, "from")
    return start


def kind_labels(vertex: graph_pb2.Vertex) -> list[str]:
    """Returns the kind and the state of a vertex: ["NODE", "LIVE"]."""
    domain_kind = enum_field_name(vertex, "domain_kind")
    parts = [domain_kind or enum_field_name(vertex, "kind"), enum_field_name(vertex, "mode")]
    if vertex.HasField("unreachable_since_time"):
        parts.append("UNKNOWN")
    health = enum_field_name(vertex, "runtime_health")
    if health not in ("", "OK"):
        parts.append(health)
    if vertex.missing:
        parts.append("MISSING")
    if vertex.HasField("group"):
        parts.append(counted(vertex.group.node_count, "node"))
    return [each for each in parts if each]


def health_word(edge: graph_pb2.Edge) -> str:
    """Returns the health of an edge, or "" if it has none."""
    return enum_field_name(edge.health, "state") if edge.HasField("health") else ""


def draw_tree(reply: graph_pb2.GetGraphResponse) -> Tree:
    """Draws the vertices as a tree. Each vertex is below the one through which it was found; other edges are extra
    lines.

    The reply must contain at least the root vertex.
    """
    vertices = {vertex.name: vertex for vertex in reply.vertices}
    parent_edges = _parent_edges(reply.edges, vertices)
    root = Tree(vertex_line(reply.vertices[0]))
    branches = {reply.vertices[0].name: root}
    for vertex in reply.vertices[1:]:
        edge = parent_edges[vertex.name]
        parent = start_of(edge) if edge.to == vertex.name else edge.to
        label = _edge_text(edge, outwards=edge.to == vertex.name).append(" ")
        branches[vertex.name] = branches[parent].add(label.append_text(vertex_line(vertex)))
    tree_edges = {id(edge) for edge in parent_edges.values()}
    for edge in reply.edges:
        branch = branches.get(start_of(edge))
        if id(edge) not in tree_edges and branch is not None:
            branch.add(
                _edge_text(edge, outwards=True).append(
                    f" {escape_unprintable(edge.to)}", style="dim"
                )
            )
    return root


def draw_domains(reply: graph_pb2.GetGroupedGraphResponse) -> Tree:
    """Draws each vertex below its domain, and each edge below its start."""
    root = Tree("", hide_root=True)
    branches: dict[str, Tree] = {}
    for vertex in reply.vertices:
        above = branches.get(f"domains/{vertex.domain}", root)
        branches[vertex.name] = above.add(vertex_line(vertex))
    for edge in reply.edges:
        counts = (f"{each.edge_count} {enum_field_name(each, 'state')}" for each in edge.counts)
        text = f" {escape_unprintable(edge.to)}  {', '.join(counts)}".rstrip()
        branches[start_of(edge)].add(_edge_text(edge, outwards=True).append(text, style="dim"))
    return root


def _parent_edges(
    edges: Iterable[graph_pb2.Edge], vertices: Mapping[str, graph_pb2.Vertex]
) -> dict[str, graph_pb2.Edge]:
    """Returns, for each vertex, the first edge from a vertex that is nearer to the root."""
    parent_edges: dict[str, graph_pb2.Edge] = {}
    for edge in edges:
        for near, far in ((start_of(edge), edge.to), (edge.to, start_of(edge))):
            one, other = vertices.get(near), vertices.get(far)
            if one is not None and other is not None and one.distance == other.distance - 1:
                parent_edges.setdefault(far, edge)
    return parent_edges


def vertex_line(vertex: graph_pb2.Vertex) -> Text:
    """Formats a vertex with its state."""
    text = styled(vertex.name, "bold")
    if vertex.display_name:
        text.append(f" {escape_unprintable(vertex.display_name)}", style="dim")
    for each in kind_labels(vertex):
        text.append("  ").append_text(coloured(each))
    return text


def _edge_text(edge: graph_pb2.Edge, *, outwards: bool) -> Text:
    arrow = "→" if outwards else "←"
    return _with_health(
        Text(f"{arrow} {enum_field_name(edge, 'type').lower()}", style="cyan"), edge
    )


def edge_line(edge: graph_pb2.Edge, before: graph_pb2.Edge | None = None) -> Text:
    """Formats an edge with both ends and its health, and also its earlier health if that was different."""
    text = Text(f"{escape_unprintable(start_of(edge))} → {escape_unprintable(edge.to)}  ")
    text.append(enum_field_name(edge, "type").lower(), style="cyan")
    old_health = health_word(before) if before is not None else ""
    if old_health and old_health != health_word(edge):
        text.append(f" {old_health} →", style="dim")
    return _with_health(text, edge)


def _with_health(text: Text, edge: graph_pb2.Edge) -> Text:
    state = health_word(edge)
    if state:
        text.append(f" {state}", style=_HEALTH_STYLES.get(state, ""))
    if edge.health.reason:
        text.append(f" ({escape_unprintable(edge.health.reason)})", style="dim")
    return text


def dot_lines(
    reply: graph_pb2.GetGraphResponse | graph_pb2.GetGroupedGraphResponse,
) -> Iterator[str]:
    """Yields the graph in the DOT language, for `… --dot | dot -Tsvg`."""
    yield "digraph fleet {"
    yield "  rankdir=LR;"
    for vertex in reply.vertices:
        label = "\n".join(
            [vertex.display_name or vertex.name.partition("/")[2], *kind_labels(vertex)]
        )
        shape = _DOT_SHAPES.get(enum_field_name(vertex, "kind"), "box")
        yield f"  {quoted(vertex.name)} [label={quoted(label)}, shape={shape}];"
    for edge in reply.edges:
        kind = enum_field_name(edge, "type")
        colour = _DOT_COLOURS.get(health_word(edge), "black")
        style = _DOT_STYLES.get(kind, "solid")
        yield (
            f"  {quoted(start_of(edge))} -> {quoted(edge.to)}"
            f" [label={quoted(kind.lower())}, color={colour}, style={style}];"
        )
    yield "}"


def quoted(text: str) -> str:
    """Quotes text for DOT. Quotation marks are escaped, so that names from the fleet cannot break the syntax."""
    lines = [escape_unprintable(line) for line in text.split("\n")]
    escaped = [line.replace("\\", "\\\\").replace('"', '\\"') for line in lines]
    return '"' + "\\n".join(escaped) + '"'
