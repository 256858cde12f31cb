"""Implements the fleet graph's neighborhood, impact and path queries."""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from controller.auth.authorizer import DomainVisibility
from controller.features.graph.health import EdgeEvaluator, fill_health
from controller.features.graph.topology import FleetTopology
from controller.features.graph.traversal import (
    MAX_VERTICES,
    AffectedVertex,
    Neighborhood,
    find_affected,
    find_neighborhood,
)
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.graph.edges import DeclaredEdges
from controller.fleet.graph.vertices import (
    COLLECTIONS,
    CONTROLLERS,
    DOMAINS,
    NODES,
    Direction,
    Edge,
    EdgeType,
    VertexKind,
    make_vertex_name,
    parse_vertex_id,
)
from controller.fleet.lifecycle.updates import display_lifecycle
from controller.fleet.state_view import StateView, timestamp
from controller.fleet.twin.connectivity import controller_mode, get_current_node_mode, unchanged_until_ms
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import is_report_current
from controller.rpc.paging import Page, PageBudget, build_invalid_token_error, parse_page
from controller.rpc.selection import NodeSelection
from federation.errors import InvalidField, NotFound
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, LIFECYCLE, LINK_STATE, NODE_SPEC
from souverix.typed_values import describe_invalid_name, is_valid_id
from souverix.v1 import graph_pb2, node_pb2

#: Maximum search depth in edges. Exceeds the depth of any domain tree.
MAX_DEPTH = 32
DEFAULT_DEPTH = 2

#: Edge types whose loss can affect a vertex.
DEPENDENCY_TYPES = (EdgeType.SIGNALING, EdgeType.MEDIA, EdgeType.CONTROL)


class GraphSnapshot(NamedTuple):
    """The state of a watched subgraph at one point in time."""

    vertices: dict[str, graph_pb2.Vertex]
    edges: dict[Edge, graph_pb2.Edge]
    bookmark: graph_pb2.GraphBookmark


class GraphReader:
    """Serves a single graph request from current or historical state.

    `catching_up` contains the peer controllers whose sync is lagging. If `nodes` is set, neighborhoods include only the
    selected nodes.
    """

    def __init__(
        self,
        state_view: StateView,
        declared_edges: DeclaredEdges,
        freshness: Freshness,
        can_view: DomainVisibility,
        catching_up: frozenset[str] = frozenset(),
        nodes: NodeSelection | None = None,
    ) -> None:
        self._nodes = nodes
        self._state_view = state_view
        self._freshness = freshness
        self.topology = FleetTopology(state_view, declared_edges, can_view)
        self.evaluator = EdgeEvaluator(state_view, self.topology, freshness, catching_up)

    def get_graph(self, request: Any) -> graph_pb2.GetGraphResponse:
        """Implements `GraphService.GetGraph`."""
        page = parse_page(request)
        start = _page_offset(page)
        neighborhood, is_truncated = self._neighborhood(request)
        reply = graph_pb2.GetGraphResponse(truncated=is_truncated)
        budget = PageBudget()
        end = start
        for vertex, distance, edges in islice(
            zip(neighborhood.vertices, neighborhood.distances, neighborhood.edges, strict=True),
            start,
            start + page.size,
        ):
            part = graph_pb2.GetGraphResponse()
            self.fill_vertex(part.vertices.add(distance=distance), vertex)
            for edge in edges:
                self._fill_edge(part.edges.add(), edge)
            if not budget.try_add(part):
                break
            reply.MergeFrom(part)
            end += 1
        if end < len(neighborhood.vertices):
            reply.next_page_token = page.token(str(end))
        self._fill_as_of_time(reply, neighborhood.vertices[start:end])
        return reply

    def snapshot(self, request: Any, max_vertices: int, max_edges: int) -> GraphSnapshot:
        """Returns the subgraph for a watch, truncated to the vertices and edges closest to the root."""
        neighborhood, truncated = self._neighborhood(request, max_vertices)
        edges = [edge for layer in neighborhood.edges for edge in layer]
        snapshot = GraphSnapshot({}, {}, graph_pb2.GraphBookmark(truncated=truncated or len(edges) > max_edges))
        for vertex, distance in zip(neighborhood.vertices, neighborhood.distances, strict=True):
            message = graph_pb2.Vertex(distance=distance)
            self.fill_vertex(message, vertex)
            snapshot.vertices[vertex] = message
        for edge in edges[:max_edges]:
            edge_message = graph_pb2.Edge()
            self._fill_edge(edge_message, edge)
            snapshot.edges[edge] = edge_message
        self._fill_as_of_time(snapshot.bookmark, neighborhood.vertices)
        return snapshot

    def _neighborhood(self, request: Any, limit: int = MAX_VERTICES) -> tuple[Neighborhood, bool]:
        """Returns the neighborhood of the requested root, and whether it was truncated."""
        root = request.root or make_vertex_name(DOMAINS, self._freshness.own_domain)
        self._require_vertex(root, "root")
        depth = _parse_limit(request.depth, DEFAULT_DEPTH, MAX_DEPTH, "depth")
        types = _parse_edge_types(request.edge_types, tuple(EdgeType))
        kinds = _parse_vertex_kinds(request.vertex_kinds)
        direction = _parse_direction(request.direction)
        topology = self.topology

        def is_included(vertex: str) -> bool:
            if self._nodes and vertex.startswith(f"{NODES}/") and not self._nodes.has(vertex):
                return False
            return len(kinds) == len(VertexKind) or topology.vertex_kind(vertex) in kinds

        neighborhood = find_neighborhood(
            root, lambda current: topology.edges(current, types, direction), depth, is_included, limit
        )
        return neighborhood, neighborhood.truncated or topology.truncated

    def get_impact(self, request: Any) -> graph_pb2.GetImpactResponse:
        """Implements `GraphService.GetImpact`."""
        page = parse_page(request)
        start = _page_offset(page)
        self._require_vertex(request.vertex, "vertex")
        depth = _parse_limit(request.depth, MAX_DEPTH, MAX_DEPTH, "depth")
        types = _parse_edge_types(request.edge_types, DEPENDENCY_TYPES, DEPENDENCY_TYPES)
        failing_vertices = self.topology.get_failure_group(request.vertex)
        impacts: list[tuple[EdgeType, AffectedVertex]] = []
        is_truncated = False
        for edge_type in types:
            dependents, hit_limit = self._find_affected(failing_vertices, edge_type, depth, MAX_VERTICES - len(impacts))
            is_truncated = is_truncated or hit_limit
            impacts += [(edge_type, dependent) for dependent in dependents]
        impacted_vertices = {dependent.vertex for _, dependent in impacts} | failing_vertices
        end = start + page.size
        reply = graph_pb2.GetImpactResponse(truncated=is_truncated or self.topology.truncated)
        page_impacts = impacts[start:end]
        for edge_type, dependent in page_impacts:
            reply.impacts.add(
                vertex=dependent.vertex,
                edge_type=graph_pb2.EdgeType.Name(edge_type),
                distance=dependent.distance,
                via=dependent.via,
                lost=dependent.lost,
                remaining=dependent.remaining,
                bypasses=sum(
                    1
                    for edge in self.topology.outgoing(dependent.vertex, (EdgeType.BYPASS,))
                    if edge.end not in impacted_vertices
                ),
            )
        if end < len(impacts):
            reply.next_page_token = page.token(str(end))
        self._fill_as_of_time(reply, [request.vertex, *(dependent.vertex for _, dependent in page_impacts)])
        return reply

    def _find_affected(
        self, failing_vertices: set[str], edge_type: EdgeType, depth: int, limit: int
    ) -> tuple[list[AffectedVertex], bool]:
        topology = self.topology
        return find_affected(
            failing_vertices,
            lambda vertex: topology.incoming(vertex, (edge_type,)),
            lambda vertex: topology.outgoing(vertex, (edge_type,)),
            propagates_failure,
            depth,
            limit,
        )

    def _require_vertex(self, vertex: str, field: str) -> None:
        collection, _, vertex_id = vertex.partition("/")
        if collection not in COLLECTIONS or not is_valid_id(vertex_id):
            raise InvalidField(field, describe_invalid_name(vertex, *(f"{prefix}/{{id}}" for prefix in COLLECTIONS)))
        if not self.topology.exists(vertex):
            raise NotFound(
                f"{vertex} was deleted or is unknown to this controller; if it is in another domain, "
                "query an upstream controller",
                subject=vertex,
            )

    def fill_vertex(self, message: graph_pb2.Vertex, vertex: str) -> None:
        """Populates `message` with a vertex's name, kind and state."""
        topology = self.topology
        message.name = vertex
        message.kind = graph_pb2.VertexKind.Name(topology.vertex_kind(vertex))  # type: ignore[assignment]
        message.missing = not topology.exists(vertex)
        message.domain = topology.vertex_domain(vertex)
        collection = vertex.partition("/")[0]
        if message.missing:
            return
        if collection == NODES:
            self._fill_node(message, vertex)
        elif collection == CONTROLLERS:
            message.mode = controller_mode(message.domain, self._freshness)
        elif collection == DOMAINS:
            spec = DOMAIN_SPEC.read(self._state_view, parse_vertex_id(vertex), vertex)
            if spec is not None:
                message.display_name = spec.display_name
                message.domain_kind = spec.kind
        domain = parse_vertex_id(vertex) if collection == DOMAINS else message.domain
        since_ms = self._freshness.unreachable_since_ms(domain)
        if since_ms is not None:
            message.unreachable_since_time.CopyFrom(timestamp(since_ms))

    def _fill_node(self, message: graph_pb2.Vertex, vertex: str) -> None:
        domain = message.domain
        mode = get_current_node_mode(self._state_view, domain, vertex, self._freshness)
        if int(mode) in set(map(int, Mode)):
            message.mode = mode
        spec = NODE_SPEC.read(self._state_view, domain, vertex)
        if spec is not None:
            message.display_name = spec.display_name
        report = ACTUAL_STATE.read(self._state_view, domain, vertex)
        if report is not None:
            message.runtime_health = report.runtime.health
            until_ms = unchanged_until_ms(LINK_STATE.read(self._state_view, domain, vertex), report_ms=0)
            is_current = is_report_current(until_ms, domain, self._freshness)
            if message.runtime_health == node_pb2.RUNTIME_HEALTH_OK and not is_current:
                message.runtime_health = node_pb2.RUNTIME_HEALTH_UNKNOWN
        lifecycle = LIFECYCLE.read(self._state_view, domain, vertex)
        if lifecycle is not None:
            message.phase = display_lifecycle(lifecycle, report).phase

    def _fill_edge(self, message: graph_pb2.Edge, edge: Edge) -> None:
        setattr(message, "from", edge.start)
        message.to = edge.end
        message.type = graph_pb2.EdgeType.Name(edge.type)  # type: ignore[assignment]
        message.relationship = edge.relationship
        condition = self.evaluator.evaluate(edge)
        if condition is not None:
            fill_health(message.health, condition)

    def _fill_as_of_time(self, reply: Any, vertices: Iterable[str]) -> None:
        """Sets `as_of_time` to the time of the least recently synced domain among the vertices."""
        topology = self.topology
        domains = {
            parse_vertex_id(vertex) if vertex.startswith(f"{DOMAINS}/") else topology.vertex_domain(vertex)
            for vertex in vertices
        }
        oldest = self._freshness.find_oldest_as_of_time(domain for domain in domains if domain)
        if oldest is not None:
            reply.as_of_time.CopyFrom(oldest)


def propagates_failure(vertex: str) -> bool:
    """Returns whether failures propagate through a vertex. Controllers stop them, because they run autonomously."""
    return not vertex.startswith(f"{CONTROLLERS}/")


def _page_offset(page: Page) -> int:
    """Returns the page's offset into the full result, which is recomputed for every page. Raises `InvalidWrite`."""
    if page.after and not (page.after.isdecimal() and page.after.isascii()):
        raise build_invalid_token_error()
    return min(int(page.after or 0), len(DEPENDENCY_TYPES) * MAX_VERTICES)


def _parse_limit(value: int, default: int, limit: int, field: str) -> int:
    if value > limit:
        raise InvalidField(field, f"must be at most {limit}, got {value}")
    return value or default


def _parse_edge_types(
    enum_values: Sequence[int], default: tuple[EdgeType, ...], allowed_types: Sequence[EdgeType] = tuple(EdgeType)
) -> tuple[EdgeType, ...]:
    for number in enum_values:
        if number not in set(allowed_types):
            names = ", ".join(f"EDGE_TYPE_{edge_type.name}" for edge_type in allowed_types)
            raise InvalidField("edge_types", f"contains unsupported value {number}; expected one of {names}")
    return tuple(sorted({EdgeType(number) for number in enum_values})) or default


def _parse_vertex_kinds(enum_values: Sequence[int]) -> frozenset[VertexKind]:
    for number in enum_values:
        if number not in set(VertexKind):
            raise InvalidField("vertex_kinds", f"contains unsupported value {number}")
    return frozenset(VertexKind(number) for number in enum_values) or frozenset(VertexKind)


def _parse_direction(enum_value: int) -> Direction:
    if not enum_value:
        return Direction.BOTH
    if enum_value not in set(Direction):
        raise InvalidField("direction", f"has unsupported value {enum_value}")
    return Direction(enum_value)
