"""The domains and the grouped graph of the API, joined for one page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import authority_pb2, connectivity_pb2, domain_pb2, graph_pb2

#: The word for each health, the worst first.
HEALTHS: dict[int, str] = {
    graph_pb2.EDGE_HEALTH_STATE_DOWN: "down",
    graph_pb2.EDGE_HEALTH_STATE_DEGRADED: "degraded",
    graph_pb2.EDGE_HEALTH_STATE_UNKNOWN: "unknown",
    graph_pb2.EDGE_HEALTH_STATE_OK: "healthy",
}

#: The word for each type of edge that has a health.
TYPES: dict[int, str] = {
    graph_pb2.EDGE_TYPE_SIGNALING: "signalling",
    graph_pb2.EDGE_TYPE_MEDIA: "media",
    graph_pb2.EDGE_TYPE_BYPASS: "bypass",
    graph_pb2.EDGE_TYPE_CONTROL: "control",
}

_SYNC_WORDS = {"healthy": "syncing", "degraded": "catching up", "down": "no link"}


class Sync(NamedTuple):
    """The link from a domain's controller to the one above. `health` is one of `HEALTHS`, or "idle"."""

    above: str
    health: str
    words: str
    #: Since when it is down or unknown.
    since: Timestamp


class Fleet:
    """A domain and those below it. Vertices are given by their names, domains by their ids."""

    def __init__(
        self, domains: Sequence[domain_pb2.Domain], graph: graph_pb2.GetGroupedGraphResponse
    ) -> None:
        self.top = domains[0]
        self.domains = {each.id: each for each in domains}
        self.children: defaultdict[str, list[domain_pb2.Domain]] = defaultdict(list)
        for domain in domains[1:]:
            self.children[domain.parent].append(domain)
        self.vertices = {each.name: each for each in graph.vertices}
        #: The domain whose controller signs for each domain.
        self.trust: dict[str, str] = {}
        #: The edge from each group, relay and controller to what controls it.
        self.uplinks: dict[str, graph_pb2.Edge] = {}
        self.declared: list[graph_pb2.Edge] = []
        for edge in graph.edges:
            start = start_of(edge)
            if edge.type == graph_pb2.EDGE_TYPE_TRUST:
                self.trust[id_of(start)] = id_of(edge.to)
            elif edge.declared:
                self.declared.append(edge)
            else:
                self.uplinks[start] = edge
        #: The groups of each domain by their relay, which is empty for those without one.
        self.groups: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
        for name, edge in self.uplinks.items():
            by_relay = self.groups[self.vertices[name].domain]
            if name.startswith("nodes/"):
                by_relay.setdefault(name, [])
            elif name.startswith("groups/"):
                by_relay.setdefault(edge.to if edge.to.startswith("nodes/") else "", []).append(
                    name
                )
        self.syncs = {each.id: sync for each in domains if (sync := self._sync(each))}

    def home(self, name: str) -> str:
        """Returns the domain of a vertex; of a domain, itself. It is empty if it is not known."""
        if name.startswith("domains/"):
            return id_of(name)
        return self.vertices[name].domain if name in self.vertices else ""

    def around(self, name: str) -> list[str]:
        """Returns a vertex, and the domains of this page that contain it, the innermost first."""
        names, domain = [name], self.home(name)
        while domain in self.domains:
            names.append(f"domains/{domain}")
            domain = self.domains[domain].parent
        return names

    def title(self, name: str) -> str:
        """Returns what a vertex is called."""
        if name.startswith("groups/"):
            return self.vertices[name].group.component_type or "Nodes"
        return id_of(name)

    def controller(self, domain: domain_pb2.Domain) -> str:
        """Returns the vertex of a domain's controller; empty if that of the domain above serves it too."""
        name = f"controllers/{domain.authority.record.controller}"
        above = self.domains.get(domain.parent)
        is_shared = above and above.authority.record.controller == id_of(name)
        return name if name in self.vertices and not is_shared else ""

    def above(self) -> str:
        """Returns the controller above the topmost domain; empty if there is none."""
        if self.top.id in self.syncs:
            return self.syncs[self.top.id].above
        controllers = (name for name in self.vertices if name.startswith("controllers/"))
        return next((name for name in controllers if self.home(name) not in self.domains), "")

    def _sync(self, domain: domain_pb2.Domain) -> Sync | None:
        edge = self.uplinks.get(self.controller(domain))
        if edge is None:
            return None
        health, since = health_of(edge), edge.health.unreachable_since_time
        modes = (domain.controller_mode, self.vertices[edge.to].mode)
        if not domain.HasField("as_of_time"):
            return Sync(edge.to, "unknown", "never heard", Timestamp())
        if health == "healthy" and connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED in modes:
            return Sync(edge.to, "idle", "between syncs", since)
        if health == "down" and domain.authority.record.sync.mode == authority_pb2.SYNC_MODE_MANUAL:
            return Sync(edge.to, "idle", "no manual sync", since)
        return Sync(edge.to, health, _SYNC_WORDS.get(health, health), since)


def id_of(name: str) -> str:
    """Returns the id in the name of a vertex."""
    return name.partition("/")[2]


def start_of(edge: graph_pb2.Edge) -> str:
    """Returns the start of an edge. The name of its field is a keyword."""
    return str(getattr(edge, "from"))


def health_of(edge: graph_pb2.Edge | None) -> str:
    """Returns the word for the health of an edge. Without an edge, it is unknown."""
    return HEALTHS.get(edge.health.state if edge else 0, "unknown")


def worst_first(edges: Iterable[graph_pb2.Edge]) -> list[graph_pb2.Edge]:
    """Sorts edges by their health."""
    return sorted(edges, key=lambda edge: [*HEALTHS.values()].index(health_of(edge)))
