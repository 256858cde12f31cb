"""Renders the fleet graph as a text tree or in Graphviz DOT format."""

from collections.abc import Iterable, Iterator, Mapping

from rich.text import Text
from rich.tree import Tree

from souverix.cli.output.output import escape_unprintable, styled
from souverix.cli.results import build_status_cell
from souverix.formatting import enum_field_name, format_count
from souverix.v1 import graph_pb2

_HEALTH_STYLES = {"OK": "green", "DEGRADED": "yellow", "DOWN": "red", "UNKNOWN": "magenta"}
_DOT_COLOURS = {"OK": "darkgreen", "DEGRADED": "orange", "DOWN": "red", "UNKNOWN": "gray"}
_DOT_SHAPES = {
    "DOMAIN": "folder", "CONTROLLER": "component", "NODE": "ellipse", "RELAY": "diamond", "TRUST_DOMAIN": "octagon",
}  # fmt: skip
_DOT_STYLES = {"CONTAINS": "dotted", "MEMBER": "dotted", "TRUST": "dotted", "BYPASS": "dashed"}


def edge_source(edge: graph_pb2.Edge) -> str:
    """Returns an edge's source vertex. The field needs `getattr`, because `from` is a Python keyword."""
    source: str = getattr(edge, "from")
    return source


def vertex_labels(vertex: graph_pb2.Vertex) -> list[str]:
    """Returns labels for a vertex's kind and state, such as ["NODE", "LIVE"]."""
    domain_kind = enum_field_name(vertex, "domain_kind")
    parts = [domain_kind or enum_field_name(vertex, "kind"), enum_field_name(vertex, "mode")]
    if vertex.HasField("unreachable_since_time"):
        parts.append("(last known)")
    health = enum_field_name(vertex, "runtime_health")
    if health not in ("", "OK", *parts):
        parts.append(health)
    if vertex.missing:
        parts.append("MISSING")
    if vertex.HasField("group"):
        parts.append(format_count(vertex.group.node_count, "node"))
    return [part for part in parts if part]


def edge_health(edge: graph_pb2.Edge) -> str:
    """Returns the health of an edge, or "" if it has none."""
    return enum_field_name(edge.health, "state") if edge.HasField("health") else ""


def draw_tree(reply: graph_pb2.GetGraphResponse) -> Tree:
    """Renders the graph as a spanning tree rooted at its first vertex, which must exist.

    Edges that are not part of the tree are listed under their source vertex.
    """
    vertices = {vertex.name: vertex for vertex in reply.vertices}
    parent_edges = _find_parent_edges(reply.edges, vertices)
    root = Tree(format_vertex(reply.vertices[0]))
    branches = {reply.vertices[0].name: root}
    for vertex in reply.vertices[1:]:
        edge = parent_edges[vertex.name]
        parent = edge_source(edge) if edge.to == vertex.name else edge.to
        label = _format_edge_arrow(edge, outwards=edge.to == vertex.name).append(" ")
        branches[vertex.name] = branches[parent].add(label.append_text(format_vertex(vertex)))
    tree_edges = {id(edge) for edge in parent_edges.values()}
    for edge in reply.edges:
        branch = branches.get(edge_source(edge))
        if id(edge) not in tree_edges and branch is not None:
            branch.add(_format_edge_arrow(edge, outwards=True).append(f" {escape_unprintable(edge.to)}", style="dim"))
    return root


def draw_domains(reply: graph_pb2.GetGroupedGraphResponse) -> Tree:
    """Renders a grouped graph as a tree, with each vertex under its domain and each edge under its source."""
    root = Tree("", hide_root=True)
    branches: dict[str, Tree] = {}
    for vertex in reply.vertices:
        parent_branch = branches.get(f"domains/{vertex.domain}", root)
        branches[vertex.name] = parent_branch.add(format_vertex(vertex))
    for edge in reply.edges:
        counts = (f"{count.edge_count} {enum_field_name(count, 'state')}" for count in edge.counts)
        text = f" {escape_unprintable(edge.to)}  {', '.join(counts)}".rstrip()
        branches[edge_source(edge)].add(_format_edge_arrow(edge, outwards=True).append(text, style="dim"))
    return root


def _find_parent_edges(
    edges: Iterable[graph_pb2.Edge], vertices: Mapping[str, graph_pb2.Vertex]
) -> dict[str, graph_pb2.Edge]:
    """Maps each vertex to the first edge that connects it to a vertex one step closer to the root."""
    parent_edges: dict[str, graph_pb2.Edge] = {}
    for edge in edges:
        for near_name, far_name in ((edge_source(edge), edge.to), (edge.to, edge_source(edge))):
            near_vertex, far_vertex = vertices.get(near_name), vertices.get(far_name)
            if near_vertex is not None and far_vertex is not None and near_vertex.distance == far_vertex.distance - 1:
                parent_edges.setdefault(far_name, edge)
    return parent_edges


def format_vertex(vertex: graph_pb2.Vertex) -> Text:
    """Formats a vertex with its state."""
    text = styled(vertex.name, "bold")
    if vertex.display_name:
        text.append(f" {escape_unprintable(vertex.display_name)}", style="dim")
    for label in vertex_labels(vertex):
        text.append("  ").append_text(build_status_cell(label))
    return text


def _format_edge_arrow(edge: graph_pb2.Edge, *, outwards: bool) -> Text:
    arrow = "→" if outwards else "←"
    return _append_health(Text(f"{arrow} {enum_field_name(edge, 'type').lower()}", style="cyan"), edge)


def format_edge(edge: graph_pb2.Edge, previous_edge: graph_pb2.Edge | None = None) -> Text:
    """Formats an edge with its endpoints and health, showing the transition if the health differs from
    `previous_edge`.
    """
    text = Text(f"{escape_unprintable(edge_source(edge))} → {escape_unprintable(edge.to)}  ")
    text.append(enum_field_name(edge, "type").lower(), style="cyan")
    old_health = edge_health(previous_edge) if previous_edge is not None else ""
    if old_health and old_health != edge_health(edge):
        text.append(f" {old_health} →", style="dim")
    return _append_health(text, edge)


def _append_health(text: Text, edge: graph_pb2.Edge) -> Text:
    state = edge_health(edge)
    if state:
        text.append(f" {state}", style=_HEALTH_STYLES.get(state, ""))
    if edge.health.reason:
        text.append(f" ({escape_unprintable(edge.health.reason)})", style="dim")
    return text


def render_dot(reply: graph_pb2.GetGraphResponse | graph_pb2.GetGroupedGraphResponse) -> Iterator[str]:
    """Yields the graph in the DOT language, for `… --dot | dot -Tsvg`."""
    yield "digraph fleet {"
    yield "  rankdir=LR;"
    for vertex in reply.vertices:
        label = "\n".join([vertex.display_name or vertex.name.partition("/")[2], *vertex_labels(vertex)])
        shape = _DOT_SHAPES.get(enum_field_name(vertex, "kind"), "box")
        yield f"  {quote_dot_string(vertex.name)} [label={quote_dot_string(label)}, shape={shape}];"
    for edge in reply.edges:
        kind = enum_field_name(edge, "type")
        colour = _DOT_COLOURS.get(edge_health(edge), "black")
        style = _DOT_STYLES.get(kind, "solid")
        yield (
            f"  {quote_dot_string(edge_source(edge))} -> {quote_dot_string(edge.to)}"
            f" [label={quote_dot_string(kind.lower())}, color={colour}, style={style}];"
        )
    yield "}"


def quote_dot_string(text: str) -> str:
    """Quotes text for DOT. Quotation marks are escaped, so that names from the fleet cannot break the syntax."""
    lines = [escape_unprintable(line) for line in text.split("\n")]
    escaped_lines = [line.replace("\\", "\\\\").replace('"', '\\"') for line in lines]
    return '"' + "\\n".join(escaped_lines) + '"'
