"""Looks up the declared and derived edges of any vertex in the fleet.

Containment edges are derived from authority records and placements, control edges from link states and the domain tree,
and trust edges from key grants. Derived edges are computed per request and never stored.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from heapq import nsmallest

from controller.features.graph.traversal import MAX_VERTICES
from controller.fleet.graph.edges import DeclaredEdges, declaring_domain
from controller.fleet.graph.vertices import (
    CONTROLLERS,
    DOMAINS,
    NODES,
    TRUST_DOMAINS,
    Direction,
    Edge,
    EdgeType,
    VertexKind,
    make_vertex_name,
    parse_vertex_id,
)
from controller.fleet.state_view import StateView, committed_state, get_authority_table, get_subject_domains
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.node import LocatedNode, find_node
from federation.events.aspects import LINK_STATE, NODE_SPEC
from souverix.v1 import node_pb2

_KINDS = {DOMAINS: VertexKind.DOMAIN, CONTROLLERS: VertexKind.CONTROLLER, TRUST_DOMAINS: VertexKind.TRUST_DOMAIN}

#: Maximum number of nodes per domain in a response. Nodes are included in ID order.
MAX_NODES_READ = MAX_VERTICES


class FleetTopology:
    """A per-request view of the fleet graph, based on current or historical state.

    Nodes and declared edges in domains that the caller may not view are treated as nonexistent.
    """

    def __init__(self, state_view: StateView, declared_edges: DeclaredEdges, can_view: Callable[[str], bool]) -> None:
        self._can_view = cache(can_view)
        self._state_view = state_view
        self._authority = get_authority_table(state_view)
        self.declared = declared_edges
        records = self._authority.records
        self._children: dict[str, list[str]] = {}
        self._domains_by_controller: dict[str, list[str]] = {}
        for domain, record in records.items():
            if record.parent:
                self._children.setdefault(record.parent, []).append(domain)
            if record.controller:
                self._domains_by_controller.setdefault(record.controller, []).append(domain)
        #: Caches node lookups, because a search visits each node several times.
        self._nodes: dict[str, LocatedNode | None] = {}
        #: Whether a domain had more than `MAX_NODES_READ` nodes.
        self.truncated = False

    # Vertices.

    def node(self, vertex: str) -> LocatedNode | None:
        """Returns the node for a vertex name, or None if it is deleted, unknown or hidden from the caller."""
        if vertex not in self._nodes:
            located_node = find_node(self._state_view, vertex)
            self._nodes[vertex] = (
                located_node if located_node is not None and self._can_view(located_node.placement.domain) else None
            )
        return self._nodes[vertex]

    def exists(self, vertex: str) -> bool:
        """Returns whether a vertex exists in this controller's state."""
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            return self.node(vertex) is not None
        if collection == CONTROLLERS:
            return vertex_id in self._domains_by_controller
        domain_exists = vertex_id in self._authority.records and is_known_domain(self._state_view, vertex_id)
        if collection == TRUST_DOMAINS:
            return domain_exists and bool(self._authority.records[vertex_id].controller)
        return domain_exists

    def vertex_kind(self, vertex: str) -> VertexKind:
        """Returns the kind of a vertex."""
        kind = _KINDS.get(vertex.partition("/")[0], VertexKind.NODE)
        return VertexKind.RELAY if kind is VertexKind.NODE and self._is_relay(vertex) else kind

    def vertex_domain(self, vertex: str) -> str:
        """Returns the domain that contains a vertex (for a domain, its parent), or an empty string if unknown."""
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            located_node = self.node(vertex)
            return located_node.placement.domain if located_node is not None else ""
        if collection == CONTROLLERS:
            served_domains = self._domains_by_controller.get(vertex_id)
            return min(served_domains) if served_domains else ""
        record = self._authority.records.get(vertex_id)
        return record.parent if record is not None and collection == DOMAINS else vertex_id

    def serving_controller(self, domain: str) -> tuple[str, str]:
        """Returns (controller's domain, controller ID) for the controller that serves `domain`, or empty strings."""
        records = self._authority.records
        current_domain = domain
        for _ in range(len(records)):
            record = records.get(current_domain)
            if record is None:
                break
            if record.controller:
                return current_domain, record.controller
            current_domain = record.parent
        return "", ""

    # Edges.

    def edges(self, vertex: str, types: Collection[EdgeType], direction: Direction) -> Iterator[Edge]:
        """Yields the edges of a vertex, always in the same order."""
        if direction is not Direction.IN:
            yield from self.outgoing(vertex, types)
        if direction is not Direction.OUT:
            yield from self.incoming(vertex, types)

    def outgoing(self, vertex: str, types: Collection[EdgeType]) -> Iterator[Edge]:
        """Yields the edges that start at a vertex."""
        yield from self.filter_visible(self.declared.list_outgoing(vertex), types)
        collection, _, vertex_id = vertex.partition("/")
        if EdgeType.CONTAINS in types and collection == DOMAINS:
            yield from self._containment_edges(vertex, vertex_id)
        if EdgeType.CONTROL in types:
            upstream = self._upstream_vertex(vertex, collection, vertex_id)
            if upstream:
                yield Edge(vertex, upstream, EdgeType.CONTROL)
        if EdgeType.TRUST in types:
            trust_domain = self._trust_domain(collection, vertex_id)
            if trust_domain:
                yield Edge(vertex, make_vertex_name(TRUST_DOMAINS, trust_domain), EdgeType.TRUST)

    def incoming(self, vertex: str, types: Collection[EdgeType]) -> Iterator[Edge]:
        """Yields the edges that end at a vertex."""
        yield from self.filter_visible(self.declared.into(vertex), types)
        collection, _, vertex_id = vertex.partition("/")
        if EdgeType.CONTAINS in types and collection != TRUST_DOMAINS:
            domains = self._domains_by_controller.get(vertex_id, ()) if collection == CONTROLLERS else ()
            for domain in sorted(domains) or [self.vertex_domain(vertex)]:
                if domain:
                    yield Edge(make_vertex_name(DOMAINS, domain), vertex, EdgeType.CONTAINS)
        if EdgeType.CONTROL in types:
            for downstream in self._downstream_vertices(vertex, collection, vertex_id):
                yield Edge(downstream, vertex, EdgeType.CONTROL)
        if EdgeType.TRUST in types and collection == TRUST_DOMAINS:
            yield from self._incoming_trust_edges(vertex, vertex_id)

    def filter_visible(self, edges: Iterable[Edge], types: Collection[EdgeType]) -> Iterator[Edge]:
        """Filters declared edges by type, and drops edges that are ambiguous or hidden from the caller."""
        return (
            edge
            for edge in edges
            if edge.type in types and self._can_view(declaring_domain(edge)) and not self.ambiguous_end(edge)
        )

    def ambiguous_end(self, edge: Edge) -> str:
        """Returns an endpoint whose ID resolves to an unrelated resource on this controller, or an empty string.

        Both endpoints were inside the edge's domain when the edge was declared. A resource that has never been in that
        domain is therefore a different resource with the same ID.
        """
        edge_domain = declaring_domain(edge)
        for end in (edge.start, edge.end):
            domains = get_subject_domains(self._state_view, end)
            if domains and not any(self._authority.is_within(domain, edge_domain) for domain in domains):
                return end
        return ""

    def _containment_edges(self, vertex: str, domain: str) -> Iterator[Edge]:
        record = self._authority.records.get(domain)
        if record is not None and record.controller:
            yield Edge(vertex, make_vertex_name(CONTROLLERS, record.controller), EdgeType.CONTAINS)
        for child in self._get_child_domains(domain):
            yield Edge(vertex, make_vertex_name(DOMAINS, child), EdgeType.CONTAINS)
        for located_node in self.nodes_in(domain):
            yield Edge(vertex, located_node.subject, EdgeType.CONTAINS)

    def nodes_in(self, domain: str) -> Iterator[LocatedNode]:
        """Yields up to `MAX_NODES_READ` of a domain's nodes, sorted by ID."""
        if not self._can_view(domain):
            return
        subjects = nsmallest(MAX_NODES_READ + 1, committed_state(self._state_view).iter_subjects(domain, NODES))
        if len(subjects) > MAX_NODES_READ:
            self.truncated = True
            subjects.pop()
        for subject in subjects:
            located_node = self.node(subject)
            if located_node is not None and located_node.placement.domain == domain:
                yield located_node

    def _get_child_domains(self, domain: str) -> list[str]:
        return sorted(child for child in self._children.get(domain, ()) if is_known_domain(self._state_view, child))

    def last_relay(self, located_node: LocatedNode) -> str:
        """Returns the ID of the relay through which a node last connected, or an empty string if there was none."""
        link = LINK_STATE.read(self._state_view, located_node.placement.domain, located_node.subject)
        relay: str = link.relay if link is not None else ""
        return relay

    def _upstream_vertex(self, vertex: str, collection: str, vertex_id: str) -> str:
        """Returns a node's relay or controller, or a controller's parent. Returns an empty string if there is none."""
        if collection == NODES:
            located_node = self.node(vertex)
            if located_node is None:
                return ""
            relay = self.last_relay(located_node)
            if relay and relay != vertex_id:
                return make_vertex_name(NODES, relay)
            controller = self.serving_controller(located_node.placement.domain)[1]
            return make_vertex_name(CONTROLLERS, controller) if controller else ""
        if collection == CONTROLLERS and vertex_id in self._domains_by_controller:
            record = self._authority.records[min(self._domains_by_controller[vertex_id])]
            parent = self.serving_controller(record.parent)[1] if record.parent else ""
            return make_vertex_name(CONTROLLERS, parent) if parent and parent != vertex_id else ""
        return ""

    def _downstream_vertices(self, vertex: str, collection: str, vertex_id: str) -> Iterator[str]:
        """Yields the vertices that are controlled through a controller or a relay."""
        if collection == CONTROLLERS:
            for domain in sorted(self._domains_by_controller.get(vertex_id, ())):
                yield from self._direct_dependents(domain, vertex_id)
        elif collection == NODES and self._is_relay(vertex):
            located_node = self.node(vertex)
            if located_node is not None:
                serving = self.serving_controller(located_node.placement.domain)[0]
                for candidate in self._iter_nodes_served_by(serving):
                    if self.last_relay(candidate) == vertex_id:
                        yield candidate.subject

    def _direct_dependents(self, domain: str, controller: str) -> Iterator[str]:
        """Yields the child controllers of `controller`, followed by its nodes that do not use a relay."""
        for child in self._iter_child_controller_domains(domain):
            child_controller = self._authority.records[child].controller
            if child_controller != controller:
                yield make_vertex_name(CONTROLLERS, child_controller)
        for located_node in self._iter_nodes_served_by(domain):
            if not self.last_relay(located_node):
                yield located_node.subject

    def _iter_nodes_served_by(self, domain: str) -> Iterator[LocatedNode]:
        """Yields the nodes of a domain and of all descendant domains that share its controller."""
        yield from self.nodes_in(domain)
        for child in self._get_child_domains(domain):
            if not self._authority.records[child].controller:
                yield from self._iter_nodes_served_by(child)

    def _iter_child_controller_domains(self, domain: str) -> Iterator[str]:
        """Yields the closest descendant domains that have their own controller."""
        for child in self._get_child_domains(domain):
            if self._authority.records[child].controller:
                yield child
            else:
                yield from self._iter_child_controller_domains(child)

    def _trust_domain(self, collection: str, vertex_id: str) -> str:
        """Returns a domain's trust domain or, for a trust domain, the trust domain that granted its key."""
        if collection == DOMAINS:
            return self.serving_controller(vertex_id)[0]
        if collection == TRUST_DOMAINS:
            record = self._authority.records.get(vertex_id)
            return self.serving_controller(record.parent)[0] if record is not None and record.parent else ""
        return ""

    def _incoming_trust_edges(self, vertex: str, domain: str) -> Iterator[Edge]:
        yield Edge(make_vertex_name(DOMAINS, domain), vertex, EdgeType.TRUST)
        queue = [domain]
        for current_domain in queue:
            for child in self._get_child_domains(current_domain):
                if self._authority.records[child].controller:
                    yield Edge(make_vertex_name(TRUST_DOMAINS, child), vertex, EdgeType.TRUST)
                else:
                    yield Edge(make_vertex_name(DOMAINS, child), vertex, EdgeType.TRUST)
                    queue.append(child)

    def _is_relay(self, vertex: str) -> bool:
        located_node = self.node(vertex)
        if located_node is None:
            return False
        spec = NODE_SPEC.read(self._state_view, located_node.placement.domain, vertex)
        return spec is not None and spec.kind == node_pb2.NODE_KIND_RELAY

    # Vertices that fail together.

    def get_failure_group(self, vertex: str) -> set[str]:
        """Returns the vertices that fail together with `vertex`, including `vertex` itself.

        For a domain, these are the domains and controllers in its subtree, and any of their nodes that a declared edge
        points to.
        """
        if vertex.partition("/")[0] != DOMAINS:
            return {vertex}
        table = self._authority
        failing_vertices = {vertex}
        for domain in table.list_subtree(parse_vertex_id(vertex)):
            failing_vertices.add(make_vertex_name(DOMAINS, domain))
            record = table.records.get(domain)
            if record is not None and record.controller:
                failing_vertices.add(make_vertex_name(CONTROLLERS, record.controller))
        for end in self.declared.ends():
            if end.startswith(f"{NODES}/") and make_vertex_name(DOMAINS, self.vertex_domain(end)) in failing_vertices:
                failing_vertices.add(end)
        return failing_vertices
