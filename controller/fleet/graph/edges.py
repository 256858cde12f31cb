"""An index of the fleet graph's declared edges, by source and target vertex."""

from collections.abc import Iterator

from controller.fleet.graph.vertices import (
    DECLARABLE_EDGE_TYPES,
    DOMAINS,
    Edge,
    EdgeType,
    edge_endpoints,
    make_vertex_name,
)
from controller.fleet.state_view import StateView, committed_state, exists, get_resource_name
from federation.events.aspects import RELATIONSHIP

#: The collection that stores declared edges.
RELATIONSHIPS = "relationships"


def get_declared_edge(state_view: StateView, domain: str, subject: str) -> Edge | None:
    """Returns the edge that a relationship declares, or None if the relationship is missing or has an
    unsupported type.
    """
    if not exists(state_view, domain, subject):
        return None
    spec = RELATIONSHIP.read(state_view, domain, subject)
    if spec is None or spec.type not in DECLARABLE_EDGE_TYPES:
        return None
    start, end = edge_endpoints(spec)
    return Edge(start, end, EdgeType(spec.type), get_resource_name(domain, subject))


def declaring_domain(edge: Edge) -> str:
    """Returns the domain in which an edge is declared."""
    return edge.relationship.split("/")[1]


class DeclaredEdges:
    """All declared edges known to this controller."""

    def __init__(self) -> None:
        self._edges: dict[str, Edge] = {}
        self._outgoing: dict[str, set[Edge]] = {}
        self._incoming: dict[str, set[Edge]] = {}

    def __len__(self) -> int:
        return len(self._edges)

    def put(self, name: str, edge: Edge | None) -> None:
        """Adds or replaces the named edge, or removes it if `edge` is None."""
        previous_edge = self._edges.pop(name, None)
        if previous_edge is not None:
            _remove_from_index(self._outgoing, previous_edge.start, previous_edge)
            _remove_from_index(self._incoming, previous_edge.end, previous_edge)
        if edge is not None:
            self._edges[name] = edge
            self._outgoing.setdefault(edge.start, set()).add(edge)
            self._incoming.setdefault(edge.end, set()).add(edge)

    def list_outgoing(self, vertex: str) -> list[Edge]:
        """Returns the edges that start at a vertex, sorted."""
        return sorted(self._outgoing.get(vertex, ()))

    def into(self, vertex: str) -> list[Edge]:
        """Returns the edges that end at a vertex, sorted."""
        return sorted(self._incoming.get(vertex, ()))

    def memberships(self, cluster: str) -> list[Edge]:
        """Returns the membership edges of the cluster with the given ID, in no particular order."""
        edges = self._incoming.get(make_vertex_name(DOMAINS, cluster), ())
        return [edge for edge in edges if edge.type is EdgeType.MEMBER]

    def vertices(self) -> set[str]:
        """Returns the vertices at which a declared edge starts or ends."""
        return self._outgoing.keys() | self._incoming.keys()

    def ends(self) -> Iterator[str]:
        """Yields the vertices at which a declared edge ends."""
        return iter(self._incoming)


def load_declared_edges(state_view: StateView) -> DeclaredEdges:
    """Builds the index of all declared edges."""
    edges = DeclaredEdges()
    for domain, subject in committed_state(state_view).iter_subjects_in_all_domains(RELATIONSHIPS):
        edges.put(get_resource_name(domain, subject), get_declared_edge(state_view, domain, subject))
    return edges


def _remove_from_index(index: dict[str, set[Edge]], vertex: str, edge: Edge) -> None:
    edges = index[vertex]
    edges.discard(edge)
    if not edges:
        del index[vertex]
