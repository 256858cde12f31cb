"""Combines the API's domain list and grouped graph into the data model for the graph page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import connectivity_pb2, domain_pb2, graph_pb2

#: Labels for edge health states, worst first.
HEALTHS: dict[int, str] = {
    graph_pb2.EDGE_HEALTH_STATE_DOWN: "down",
    graph_pb2.EDGE_HEALTH_STATE_DEGRADED: "degraded",
    graph_pb2.EDGE_HEALTH_STATE_UNKNOWN: "unknown",
    graph_pb2.EDGE_HEALTH_STATE_OK: "healthy",
}

#: Labels for the edge types that have a health state.
TYPES: dict[int, str] = {
    graph_pb2.EDGE_TYPE_SIGNALING: "signalling",
    graph_pb2.EDGE_TYPE_MEDIA: "media",
    graph_pb2.EDGE_TYPE_BYPASS: "bypass",
    graph_pb2.EDGE_TYPE_CONTROL: "control",
}

_SYNC_LABELS = {"healthy": "syncing", "degraded": "catching up", "down": "disconnected"}


class SyncLink(NamedTuple):
    """The sync link from a domain's controller to its parent controller. `health` is a `HEALTHS` label or "idle"."""

    upstream: str
    health: str
    label: str
    #: When the link became unreachable, if it is down or its state is unknown.
    since: Timestamp


class FleetGraph:
    """The graph of a domain's subtree. Vertices are identified by resource name, and domains by ID."""

    def __init__(
        self, domains: Sequence[domain_pb2.Domain], graph: graph_pb2.GetGroupedGraphResponse
    ) -> None:
        self.root = domains[0]
        self.domains = {domain.id: domain for domain in domains}
        self.children: defaultdict[str, list[domain_pb2.Domain]] = defaultdict(list)
        for domain in domains[1:]:
            self.children[domain.parent].append(domain)
        self.vertices = {vertex.name: vertex for vertex in graph.vertices}
        #: Maps each domain to its trust domain, whose controller signs for it.
        self.trust: dict[str, str] = {}
        #: The control edge from each node group, relay and controller to its upstream relay or controller.
        self.uplinks: dict[str, graph_pb2.Edge] = {}
        self.declared: list[graph_pb2.Edge] = []
        for edge in graph.edges:
            start = edge_source(edge)
            if edge.type == graph_pb2.EDGE_TYPE_TRUST:
                self.trust[vertex_id(start)] = vertex_id(edge.to)
            elif edge.declared:
                self.declared.append(edge)
            else:
                self.uplinks[start] = edge
        #: Node groups by domain and then by relay. Directly connected groups are under the empty key.
        self.groups: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
        for name, edge in self.uplinks.items():
            by_relay = self.groups[self.vertices[name].domain]
            if name.startswith("nodes/"):
                by_relay.setdefault(name, [])
            elif name.startswith("groups/"):
                by_relay.setdefault(edge.to if edge.to.startswith("nodes/") else "", []).append(
                    name
                )
        self.syncs = {
            domain.id: sync for domain in domains if (sync := self._build_sync_link(domain))
        }

    def domain_id(self, name: str) -> str:
        """Returns the ID of a vertex's domain, or an empty string if unknown. A domain vertex maps to its own ID."""
        if name.startswith("domains/"):
            return vertex_id(name)
        return self.vertices[name].domain if name in self.vertices else ""

    def ancestry(self, name: str) -> list[str]:
        """Returns a vertex's name, followed by the names of its enclosing domains from innermost to outermost."""
        names, domain = [name], self.domain_id(name)
        while domain in self.domains:
            names.append(f"domains/{domain}")
            domain = self.domains[domain].parent
        return names

    def title(self, name: str) -> str:
        """Returns a vertex's display name."""
        if name.startswith("groups/"):
            return self.vertices[name].group.component_type or "Nodes"
        return vertex_id(name)

    def controller(self, domain: domain_pb2.Domain) -> str:
        """Returns the name of a domain's controller vertex, or an empty string if it has no controller of its own."""
        name = f"controllers/{domain.authority.record.controller}"
        parent = self.domains.get(domain.parent)
        is_shared = parent and parent.authority.record.controller == vertex_id(name)
        return name if name in self.vertices and not is_shared else ""

    def upstream(self) -> str:
        """Returns the name of the controller upstream of the graph's root domain, or an empty string if there
        is none.
        """
        if self.root.id in self.syncs:
            return self.syncs[self.root.id].upstream
        controllers = (name for name in self.vertices if name.startswith("controllers/"))
        return next((name for name in controllers if self.domain_id(name) not in self.domains), "")

    def _build_sync_link(self, domain: domain_pb2.Domain) -> SyncLink | None:
        edge = self.uplinks.get(self.controller(domain))
        if edge is None:
            return None
        health, since = edge_health(edge), edge.health.unreachable_since_time
        modes = (domain.controller_mode, self.vertices[edge.to].mode)
        if not domain.HasField("as_of_time"):
            return SyncLink(edge.to, "unknown", "never synced", Timestamp())
        if health == "healthy" and connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED in modes:
            return SyncLink(edge.to, "idle", "between syncs", since)
        if domain.air_gap.domain == domain.id and not domain.air_gap.overdue:
            return SyncLink(edge.to, "idle", "air-gapped", domain.air_gap.last_sync_time)
        return SyncLink(edge.to, health, _SYNC_LABELS.get(health, health), since)


def vertex_id(name: str) -> str:
    """Returns the ID from a vertex name."""
    return name.partition("/")[2]


def edge_source(edge: graph_pb2.Edge) -> str:
    """Returns an edge's `from` field, which needs `getattr` because its name is a Python keyword."""
    return str(getattr(edge, "from"))


def edge_health(edge: graph_pb2.Edge | None) -> str:
    """Returns an edge's health label, or "unknown" if `edge` is None."""
    return HEALTHS.get(edge.health.state if edge else 0, "unknown")


def sort_by_health(edges: Iterable[graph_pb2.Edge]) -> list[graph_pb2.Edge]:
    """Sorts edges by health, worst first."""
    return sorted(edges, key=lambda edge: [*HEALTHS.values()].index(edge_health(edge)))
