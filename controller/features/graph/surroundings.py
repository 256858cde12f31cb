"""Finds the edges of any vertex in the fleet: declared edges, and edges derived from the state.

Containment is derived from authority records and placements, control from link states and the domain tree, trust from
key grants. Derived edges are computed for one answer and not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from heapq import nsmallest

from controller.features.graph.traversal import MAX_VERTICES
from controller.fleet.edges import DeclaredEdges, declaring_domain
from controller.fleet.facts import Facts, committed_state, get_authority_table, subject_domains
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.node import NodeAt, find_node
from controller.fleet.vertices import (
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
from federation.events.aspects import LINK_STATE, NODE_SPEC
from souverix.v1 import node_pb2

_KINDS = {
    DOMAINS: VertexKind.DOMAIN,
    CONTROLLERS: VertexKind.CONTROLLER,
    TRUST_DOMAINS: VertexKind.TRUST_DOMAIN,
}

#: Most nodes of one domain that one answer includes, in the order of their ids.
MAX_NODES_READ = MAX_VERTICES


class Surroundings:
    """All edges in the facts of the present or of a past time, for one answer.

    Nodes and declared edges of domains that the reader does not see count as not known here.
    """

    def __init__(self, facts: Facts, declared: DeclaredEdges, sees: Callable[[str], bool]) -> None:
        self._sees = cache(sees)
        self._facts = facts
        self._authority = get_authority_table(facts)
        self.declared = declared
        records = self._authority.records
        self._children: dict[str, list[str]] = {}
        self._served: dict[str, list[str]] = {}
        for domain, record in records.items():
            if record.parent:
                self._children.setdefault(record.parent, []).append(domain)
            if record.controller:
                self._served.setdefault(record.controller, []).append(domain)
        #: Cache of nodes: a search needs each of them several times.
        self._nodes: dict[str, NodeAt | None] = {}
        #: True if a domain has more nodes than one answer includes.
        self.truncated = False

    # Vertices.

    def node(self, vertex: str) -> NodeAt | None:
        """Returns the node of this name, or None if it is deleted or not known here."""
        if vertex not in self._nodes:
            node_at = find_node(self._facts, vertex)
            self._nodes[vertex] = (
                node_at if node_at is not None and self._sees(node_at.home.domain) else None
            )
        return self._nodes[vertex]

    def exists(self, vertex: str) -> bool:
        """Tells whether a vertex exists, as far as known here."""
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            return self.node(vertex) is not None
        if collection == CONTROLLERS:
            return vertex_id in self._served
        domain_exists = vertex_id in self._authority.records and is_known_domain(
            self._facts, vertex_id
        )
        if collection == TRUST_DOMAINS:
            return domain_exists and bool(self._authority.records[vertex_id].controller)
        return domain_exists

    def kind_of(self, vertex: str) -> VertexKind:
        """Returns the kind of a vertex."""
        kind = _KINDS.get(vertex.partition("/")[0], VertexKind.NODE)
        return VertexKind.RELAY if kind is VertexKind.NODE and self._is_relay(vertex) else kind

    def domain_of(self, vertex: str) -> str:
        """Returns the domain of a vertex; for a domain, its parent. Empty if there is none or it is not known."""
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            node_at = self.node(vertex)
            return node_at.home.domain if node_at is not None else ""
        if collection == CONTROLLERS:
            served = self._served.get(vertex_id)
            return min(served) if served else ""
        record = self._authority.records.get(vertex_id)
        return record.parent if record is not None and collection == DOMAINS else vertex_id

    def serving_controller_of(self, domain: str) -> tuple[str, str]:
        """Returns the nearest domain upwards that has its own controller, and that; both empty if unknown."""
        records = self._authority.records
        current = domain
        for _ in range(len(records)):
            record = records.get(current)
            if record is None:
                break
            if record.controller:
                return current, record.controller
            current = record.parent
        return "", ""

    # Edges.

    def edges(
        self, vertex: str, types: Collection[EdgeType], direction: Direction
    ) -> Iterator[Edge]:
        """Yields the edges of a vertex, always in the same order."""
        if direction is not Direction.IN:
            yield from self.out_of(vertex, types)
        if direction is not Direction.OUT:
            yield from self.into(vertex, types)

    def out_of(self, vertex: str, types: Collection[EdgeType]) -> Iterator[Edge]:
        """Yields the edges that start at a vertex."""
        yield from self.visible(self.declared.out_of(vertex), types)
        collection, _, vertex_id = vertex.partition("/")
        if EdgeType.CONTAINS in types and collection == DOMAINS:
            yield from self._contents(vertex, vertex_id)
        if EdgeType.CONTROL in types:
            above = self._controlled_by(vertex, collection, vertex_id)
            if above:
                yield Edge(vertex, above, EdgeType.CONTROL)
        if EdgeType.TRUST in types:
            trust_domain = self._trusting(collection, vertex_id)
            if trust_domain:
                yield Edge(vertex, make_vertex_name(TRUST_DOMAINS, trust_domain), EdgeType.TRUST)

    def into(self, vertex: str, types: Collection[EdgeType]) -> Iterator[Edge]:
        """Yields the edges that end at a vertex."""
        yield from self.visible(self.declared.into(vertex), types)
        collection, _, vertex_id = vertex.partition("/")
        if EdgeType.CONTAINS in types and collection != TRUST_DOMAINS:
            holders = self._served.get(vertex_id, ()) if collection == CONTROLLERS else ()
            for holder in sorted(holders) or [self.domain_of(vertex)]:
                if holder:
                    yield Edge(make_vertex_name(DOMAINS, holder), vertex, EdgeType.CONTAINS)
        if EdgeType.CONTROL in types:
            for below in self._controls(vertex, collection, vertex_id):
                yield Edge(below, vertex, EdgeType.CONTROL)
        if EdgeType.TRUST in types and collection == TRUST_DOMAINS:
            yield from self._trusted_by(vertex, vertex_id)

    def visible(self, edges: Iterable[Edge], types: Collection[EdgeType]) -> Iterator[Edge]:
        """Yields those of some declared edges that have one of the types, and that the reader may see."""
        return (
            edge
            for edge in edges
            if edge.type in types
            and self._sees(declaring_domain(edge))
            and not self.ambiguous_end(edge)
        )

    def ambiguous_end(self, edge: Edge) -> str:
        """Returns an end of a declared edge whose id means something else here, or an empty string.

        Both ends were within the edge's domain when it was declared. What has never been there only has the same id.
        """
        holder = declaring_domain(edge)
        for end in (edge.start, edge.end):
            domains = subject_domains(self._facts, end)
            if domains and not any(self._authority.is_within(each, holder) for each in domains):
                return end
        return ""

    def _contents(self, vertex: str, domain: str) -> Iterator[Edge]:
        record = self._authority.records.get(domain)
        if record is not None and record.controller:
            yield Edge(vertex, make_vertex_name(CONTROLLERS, record.controller), EdgeType.CONTAINS)
        for child in self._domains_below(domain):
            yield Edge(vertex, make_vertex_name(DOMAINS, child), EdgeType.CONTAINS)
        for node_at in self.nodes_in(domain):
            yield Edge(vertex, node_at.subject, EdgeType.CONTAINS)

    def nodes_in(self, domain: str) -> Iterator[NodeAt]:
        """Yields the nodes that live in a domain, sorted by id, up to `MAX_NODES_READ`."""
        if not self._sees(domain):
            return
        subjects = nsmallest(
            MAX_NODES_READ + 1, committed_state(self._facts).subjects_of(domain, NODES)
        )
        if len(subjects) > MAX_NODES_READ:
            self.truncated = True
            subjects.pop()
        for subject in subjects:
            node_at = self.node(subject)
            if node_at is not None and node_at.home.domain == domain:
                yield node_at

    def _domains_below(self, domain: str) -> list[str]:
        return sorted(d for d in self._children.get(domain, ()) if is_known_domain(self._facts, d))

    def relay_of(self, node_at: NodeAt) -> str:
        """Returns the id of the relay through which a node was last connected; empty if none was used."""
        link = LINK_STATE.read(self._facts, node_at.home.domain, node_at.subject)
        relay: str = link.relay if link is not None else ""
        return relay

    def _controlled_by(self, vertex: str, collection: str, vertex_id: str) -> str:
        """Returns what delivers to a node (relay or controller), or is above a controller; empty if nothing is."""
        if collection == NODES:
            node_at = self.node(vertex)
            if node_at is None:
                return ""
            relay = self.relay_of(node_at)
            if relay and relay != vertex_id:
                return make_vertex_name(NODES, relay)
            controller = self.serving_controller_of(node_at.home.domain)[1]
            return make_vertex_name(CONTROLLERS, controller) if controller else ""
        if collection == CONTROLLERS and vertex_id in self._served:
            record = self._authority.records[min(self._served[vertex_id])]
            above = self.serving_controller_of(record.parent)[1] if record.parent else ""
            return make_vertex_name(CONTROLLERS, above) if above and above != vertex_id else ""
        return ""

    def _controls(self, vertex: str, collection: str, vertex_id: str) -> Iterator[str]:
        """Yields the vertices that are controlled through a controller or a relay."""
        if collection == CONTROLLERS:
            for domain in sorted(self._served.get(vertex_id, ())):
                yield from self._controlled_within(domain, vertex_id)
        elif collection == NODES and self._is_relay(vertex):
            node_at = self.node(vertex)
            if node_at is not None:
                serving = self.serving_controller_of(node_at.home.domain)[0]
                for each in self._nodes_served_by(serving):
                    if self.relay_of(each) == vertex_id:
                        yield each.subject

    def _controlled_within(self, domain: str, controller: str) -> Iterator[str]:
        """Yields the nearest controllers below a domain, then the nodes to which `controller` delivers directly."""
        for child in self._controllers_below(domain):
            below = self._authority.records[child].controller
            if below != controller:
                yield make_vertex_name(CONTROLLERS, below)
        for node_at in self._nodes_served_by(domain):
            if not self.relay_of(node_at):
                yield node_at.subject

    def _nodes_served_by(self, domain: str) -> Iterator[NodeAt]:
        """Yields the nodes of a domain, and of the domains below it that have no controller of their own."""
        yield from self.nodes_in(domain)
        for child in self._domains_below(domain):
            if not self._authority.records[child].controller:
                yield from self._nodes_served_by(child)

    def _controllers_below(self, domain: str) -> Iterator[str]:
        """Yields the nearest domains below this one that have their own controller."""
        for child in self._domains_below(domain):
            if self._authority.records[child].controller:
                yield child
            else:
                yield from self._controllers_below(child)

    def _trusting(self, collection: str, vertex_id: str) -> str:
        """Returns the trust domain to which a domain belongs; for a trust domain, the one that granted its key."""
        if collection == DOMAINS:
            return self.serving_controller_of(vertex_id)[0]
        if collection == TRUST_DOMAINS:
            record = self._authority.records.get(vertex_id)
            return (
                self.serving_controller_of(record.parent)[0]
                if record is not None and record.parent
                else ""
            )
        return ""

    def _trusted_by(self, vertex: str, domain: str) -> Iterator[Edge]:
        yield Edge(make_vertex_name(DOMAINS, domain), vertex, EdgeType.TRUST)
        queue = [domain]
        for current in queue:
            for child in self._domains_below(current):
                if self._authority.records[child].controller:
                    yield Edge(make_vertex_name(TRUST_DOMAINS, child), vertex, EdgeType.TRUST)
                else:
                    yield Edge(make_vertex_name(DOMAINS, child), vertex, EdgeType.TRUST)
                    queue.append(child)

    def _is_relay(self, vertex: str) -> bool:
        node_at = self.node(vertex)
        if node_at is None:
            return False
        spec = NODE_SPEC.read(self._facts, node_at.home.domain, vertex)
        return spec is not None and spec.kind == node_pb2.NODE_KIND_RELAY

    # Vertices that fail together.

    def within(self, vertex: str) -> set[str]:
        """Returns the vertices that fail together with this one, including itself. For a domain, these are all domains
        of its subtree, their controllers, and those of their nodes at which declared edges end.
        """
        if vertex.partition("/")[0] != DOMAINS:
            return {vertex}
        table = self._authority
        failing = {vertex}
        for domain in table.subtree_of(parse_vertex_id(vertex)):
            failing.add(make_vertex_name(DOMAINS, domain))
            record = table.records.get(domain)
            if record is not None and record.controller:
                failing.add(make_vertex_name(CONTROLLERS, record.controller))
        for end in self.declared.ends():
            if (
                end.startswith(f"{NODES}/")
                and make_vertex_name(DOMAINS, self.domain_of(end)) in failing
            ):
                failing.add(end)
        return failing
