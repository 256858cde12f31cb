"""Answers questions about the fleet graph: what is around a vertex, what depends on it, and paths between two."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from controller.auth.authorizer import DomainVisibility
from controller.features.graph.health import EdgeEvaluator, fill_health
from controller.features.graph.surroundings import Surroundings
from controller.features.graph.traversal import (
    MAX_VERTICES,
    Affected,
    Neighborhood,
    affected_by,
    neighborhood_of,
    paths_between,
)
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.edges import DeclaredEdges
from controller.fleet.facts import Facts, timestamp
from controller.fleet.lifecycle.updates import display_lifecycle
from controller.fleet.twin.connectivity import controller_mode, current_node_mode
from controller.fleet.twin.freshness import Freshness
from controller.fleet.vertices import (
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
from controller.rpc.paging import Page, PageBudget, invalid_token_error, parse_page
from controller.rpc.selection import NodeSelection
from federation.errors import InvalidField, NotFound
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, LIFECYCLE, NODE_SPEC
from federation.events.identifiers import is_valid_id
from souverix.v1 import graph_pb2

#: Maximum depth of a search, in edges. More than the depth of any tree of domains.
MAX_DEPTH = 32
DEFAULT_DEPTH = 2
DEFAULT_PATH_DEPTH = 8

MAX_PATHS = 16
DEFAULT_PATHS = 3

#: Edge types whose loss can affect a vertex, and the edge types that paths use by default.
LOSABLE = (EdgeType.SIGNALING, EdgeType.MEDIA, EdgeType.CONTROL)
FLOWING = (*LOSABLE, EdgeType.BYPASS)


class GraphSnapshot(NamedTuple):
    """What a watch sees at one time."""

    vertices: dict[str, graph_pb2.Vertex]
    edges: dict[Edge, graph_pb2.Edge]
    bookmark: graph_pb2.GraphBookmark


class GraphReads:
    """Answers one request from the facts of the present or of a past time. `catching_up` holds the controllers whose
    sessions here are not in sync. With `nodes`, the surroundings of a vertex have no other nodes.
    """

    def __init__(
        self,
        facts: Facts,
        declared: DeclaredEdges,
        freshness: Freshness,
        sees: DomainVisibility,
        catching_up: frozenset[str] = frozenset(),
        nodes: NodeSelection | None = None,
    ) -> None:
        self._nodes = nodes
        self._facts = facts
        self._freshness = freshness
        self.surroundings = Surroundings(facts, declared, sees)
        self.evaluator = EdgeEvaluator(facts, self.surroundings, freshness, catching_up)

    def surroundings_of(self, request: Any) -> graph_pb2.GetGraphResponse:
        """Implements `GraphService.GetGraph`."""
        page = parse_page(request)
        first = _first_of(page)
        neighborhood, truncated = self._neighborhood(request)
        reply = graph_pb2.GetGraphResponse(truncated=truncated)
        budget = PageBudget()
        end = first
        for vertex, distance, edges in islice(
            zip(neighborhood.vertices, neighborhood.distances, neighborhood.edges, strict=True),
            first,
            first + page.size,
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
        self._fill_as_of(reply, neighborhood.vertices[first:end])
        return reply

    def snapshot(self, request: Any, max_vertices: int, max_edges: int) -> GraphSnapshot:
        """Returns the nearest part of the result of `GraphService.GetGraph`, for a watch."""
        neighborhood, truncated = self._neighborhood(request, max_vertices)
        edges = [edge for layer in neighborhood.edges for edge in layer]
        snapshot = GraphSnapshot(
            {}, {}, graph_pb2.GraphBookmark(truncated=truncated or len(edges) > max_edges)
        )
        for vertex, distance in zip(neighborhood.vertices, neighborhood.distances, strict=True):
            message = graph_pb2.Vertex(distance=distance)
            self.fill_vertex(message, vertex)
            snapshot.vertices[vertex] = message
        for edge in edges[:max_edges]:
            edge_message = graph_pb2.Edge()
            self._fill_edge(edge_message, edge)
            snapshot.edges[edge] = edge_message
        self._fill_as_of(snapshot.bookmark, neighborhood.vertices)
        return snapshot

    def _neighborhood(self, request: Any, limit: int = MAX_VERTICES) -> tuple[Neighborhood, bool]:
        """Returns what is around the requested root, and whether there is more."""
        root = request.root or make_vertex_name(DOMAINS, self._freshness.own_domain)
        self._require(root, "root")
        depth = _bounded(request.depth, DEFAULT_DEPTH, MAX_DEPTH, "depth")
        types = _types(request.edge_types, tuple(EdgeType))
        kinds = _kinds(request.vertex_kinds)
        direction = _direction(request.direction)
        surroundings = self.surroundings

        def shows(vertex: str) -> bool:
            if self._nodes and vertex.startswith(f"{NODES}/") and not self._nodes.has(vertex):
                return False
            return len(kinds) == len(VertexKind) or surroundings.kind_of(vertex) in kinds

        neighborhood = neighborhood_of(
            root, lambda v: surroundings.edges(v, types, direction), depth, shows, limit
        )
        return neighborhood, neighborhood.truncated or surroundings.truncated

    def impact(self, request: Any) -> graph_pb2.GetImpactResponse:
        """Implements `GraphService.GetImpact`."""
        page = parse_page(request)
        first = _first_of(page)
        self._require(request.vertex, "vertex")
        depth = _bounded(request.depth, MAX_DEPTH, MAX_DEPTH, "depth")
        types = _types(request.edge_types, LOSABLE, LOSABLE)
        failing = self.surroundings.within(request.vertex)
        impacts: list[tuple[EdgeType, Affected]] = []
        truncated = False
        for type_ in types:
            affected, is_cut_off = self._affected(
                failing, type_, depth, MAX_VERTICES - len(impacts)
            )
            truncated = truncated or is_cut_off
            impacts += [(type_, each) for each in affected]
        touched = {each.vertex for _, each in impacts} | failing
        end = first + page.size
        reply = graph_pb2.GetImpactResponse(truncated=truncated or self.surroundings.truncated)
        on_page = impacts[first:end]
        for type_, each in on_page:
            reply.impacts.add(
                vertex=each.vertex,
                edge_type=graph_pb2.EdgeType.Name(type_),
                distance=each.distance,
                via=each.via,
                lost=each.lost,
                remaining=each.remaining,
                bypasses=sum(
                    1
                    for edge in self.surroundings.out_of(each.vertex, (EdgeType.BYPASS,))
                    if edge.end not in touched
                ),
            )
        if end < len(impacts):
            reply.next_page_token = page.token(str(end))
        self._fill_as_of(reply, [request.vertex, *(each.vertex for _, each in on_page)])
        return reply

    def paths(self, request: Any) -> graph_pb2.FindPathsResponse:
        """Implements `GraphService.FindPaths`."""
        start, end = getattr(request, "from"), request.to
        self._require(start, "from")
        self._require(end, "to")
        depth = _bounded(request.depth, DEFAULT_PATH_DEPTH, MAX_DEPTH, "depth")
        limit = _bounded(request.max_paths, DEFAULT_PATHS, MAX_PATHS, "max_paths")
        types = _types(request.edge_types, FLOWING)
        direction = _direction(request.direction)
        found_paths, hit_limit = paths_between(
            start, end, lambda v: self.surroundings.edges(v, types, direction), depth, limit
        )
        reply = graph_pb2.FindPathsResponse(truncated=hit_limit or self.surroundings.truncated)
        for edges in found_paths:
            path = reply.paths.add()
            for edge in edges:
                self._fill_edge(path.edges.add(), edge)
        return reply

    def _affected(
        self, failing: set[str], type_: EdgeType, depth: int, limit: int
    ) -> tuple[list[Affected], bool]:
        surroundings = self.surroundings
        return affected_by(
            failing,
            lambda v: surroundings.into(v, (type_,)),
            lambda v: surroundings.out_of(v, (type_,)),
            passes_on,
            depth,
            limit,
        )

    def _require(self, vertex: str, field: str) -> None:
        collection, _, vertex_id = vertex.partition("/")
        if collection not in COLLECTIONS or not is_valid_id(vertex_id):
            raise InvalidField(
                field,
                f"{vertex[:160]!r} names no vertex; write one of "
                + ", ".join(f'"{each}/{{id}}"' for each in COLLECTIONS),
            )
        if not self.surroundings.exists(vertex):
            raise NotFound(
                f"{vertex} is deleted, or not known here; ask the controller of a domain above",
                subject=vertex,
            )

    def fill_vertex(self, message: graph_pb2.Vertex, vertex: str) -> None:
        """Fills the message with a vertex and its state."""
        surroundings = self.surroundings
        message.name = vertex
        message.kind = graph_pb2.VertexKind.Name(surroundings.kind_of(vertex))  # type: ignore[assignment]
        message.missing = not surroundings.exists(vertex)
        message.domain = surroundings.domain_of(vertex)
        collection = vertex.partition("/")[0]
        if message.missing:
            return
        if collection == NODES:
            self._fill_node(message, vertex)
        elif collection == CONTROLLERS:
            message.mode = controller_mode(message.domain, self._freshness)
        elif collection == DOMAINS:
            spec = DOMAIN_SPEC.read(self._facts, parse_vertex_id(vertex), vertex)
            if spec is not None:
                message.display_name = spec.display_name
                message.domain_kind = spec.kind
        lives_in = parse_vertex_id(vertex) if collection == DOMAINS else message.domain
        since_ms = self._freshness.unreachable_since_ms(lives_in)
        if since_ms is not None:
            message.unreachable_since_time.CopyFrom(timestamp(since_ms))

    def _fill_node(self, message: graph_pb2.Vertex, vertex: str) -> None:
        domain = message.domain
        mode = current_node_mode(self._facts, domain, vertex, self._freshness)
        if int(mode) in set(map(int, Mode)):
            message.mode = mode
        spec = NODE_SPEC.read(self._facts, domain, vertex)
        if spec is not None:
            message.display_name = spec.display_name
        report = ACTUAL_STATE.read(self._facts, domain, vertex)
        if report is not None:
            message.runtime_health = report.runtime.health
        lifecycle = LIFECYCLE.read(self._facts, domain, vertex)
        if lifecycle is not None:
            message.phase = display_lifecycle(lifecycle, report).phase

    def _fill_edge(self, message: graph_pb2.Edge, edge: Edge) -> None:
        setattr(message, "from", edge.start)
        message.to = edge.end
        message.type = graph_pb2.EdgeType.Name(edge.type)  # type: ignore[assignment]
        message.relationship = edge.relationship
        condition = self.evaluator.condition_of(edge)
        if condition is not None:
            fill_health(message.health, condition)

    def _fill_as_of(self, reply: Any, vertices: Iterable[str]) -> None:
        surroundings = self.surroundings
        domains = {
            parse_vertex_id(v) if v.startswith(f"{DOMAINS}/") else surroundings.domain_of(v)
            for v in vertices
        }
        oldest = self._freshness.oldest(domain for domain in domains if domain)
        if oldest is not None:
            reply.as_of_time.CopyFrom(oldest)


def passes_on(vertex: str) -> bool:
    """Tells whether a loss spreads through a vertex. A controller keeps working alone, for all that it controls."""
    return not vertex.startswith(f"{CONTROLLERS}/")


def _first_of(page: Page) -> int:
    """Returns the index of the page's first item. Each page computes the whole answer. Raises `InvalidWrite`."""
    if page.after and not (page.after.isdecimal() and page.after.isascii()):
        raise invalid_token_error()
    return min(int(page.after or 0), len(LOSABLE) * MAX_VERTICES)


def _bounded(value: int, default: int, limit: int, field: str) -> int:
    if value > limit:
        raise InvalidField(field, f"is {value}; at most {limit} is allowed")
    return value or default


def _types(
    numbers: Sequence[int],
    default: tuple[EdgeType, ...],
    allowed: Sequence[EdgeType] = tuple(EdgeType),
) -> tuple[EdgeType, ...]:
    for number in numbers:
        if number not in set(allowed):
            names = ", ".join(f"EDGE_TYPE_{each.name}" for each in allowed)
            raise InvalidField(
                "edge_types", f"holds {number}, which cannot be asked for here; {names} can"
            )
    return tuple(sorted({EdgeType(number) for number in numbers})) or default


def _kinds(numbers: Sequence[int]) -> frozenset[VertexKind]:
    for number in numbers:
        if number not in set(VertexKind):
            raise InvalidField("vertex_kinds", f"holds {number}, which is no kind of this graph")
    return frozenset(VertexKind(number) for number in numbers) or frozenset(VertexKind)


def _direction(number: int) -> Direction:
    if not number:
        return Direction.BOTH
    if number not in set(Direction):
        raise InvalidField("direction", f"{number} is none")
    return Direction(number)
