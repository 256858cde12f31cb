"""Arranges a grouped graph as a tree of domains, domain groups, relays, node groups and nodes."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from souverix.console.display import enum_label
from souverix.console.pages.graph.links import SyncStatus, describe_sync, edge_source, rank_health
from souverix.console.pages.graph.state import GraphState
from souverix.v1 import domain_pb2, graph_pb2

#: The number of relays and node groups that are drawn for one domain. Those with problems take precedence.
MAX_ROWS_PER_DOMAIN = 12

#: The number of relationship endpoints outside the subtree that are drawn.
MAX_EXTERNAL_ROWS = 3

Kind = Literal["domain", "domain-group", "relay", "group", "node", "external"]


@dataclass(eq=False)
class Branch:
    """A vertex, and the vertices that are drawn downstream of it."""

    kind: Kind
    vertex: graph_pb2.Vertex
    #: Empty unless this is a domain or a domain group.
    entry: graph_pb2.OutlineEntry = field(default_factory=graph_pb2.OutlineEntry)
    parent: Branch | None = None
    children: list[Branch] = field(default_factory=list)
    #: The individual nodes of a node group. A large group has none until it is expanded, and then the most urgent.
    members: list[Branch] = field(default_factory=list)
    #: None if the branch can be neither expanded nor collapsed.
    is_expanded: bool | None = None
    #: Whether the domain has more than `MAX_ROWS_PER_DOMAIN` relays and node groups.
    has_more_rows: bool = False

    @property
    def name(self) -> str:
        """The vertex name."""
        return self.vertex.name

    @property
    def nodes(self) -> domain_pb2.DomainSummary | graph_pb2.GroupedNodes:
        """Statistics for the nodes that the vertex represents."""
        if self.kind == "domain":
            return self.entry.domain.summary
        if self.kind == "domain-group":
            return self.entry.group.summary
        return self.vertex.group if self.kind == "group" else self.vertex.node

    @property
    def node_count(self) -> int:
        """The number of nodes that the vertex represents."""
        nodes = self.nodes
        if isinstance(nodes, domain_pb2.DomainSummary):
            return nodes.subtree_node_count
        return nodes.node_count

    @property
    def is_stale(self) -> bool:
        """Whether the vertex's state is only last known, because its controller is unreachable."""
        sources = (self.vertex, self.entry.domain, self.entry.group)
        return any(source.HasField("unreachable_since_time") for source in sources)

    @property
    def sync_mode(self) -> str:
        """When the domain's controller syncs, such as "continuous"."""
        return enum_label(self.entry.link, "mode")

    @cached_property
    def sync(self) -> SyncStatus | None:
        """The status of the domain's sync link, if it has one."""
        return describe_sync(self.entry)

    @cached_property
    def domain_levels(self) -> int:
        """The number of levels of domains and domain groups that are drawn for this branch."""
        deepest = max((child.domain_levels for child in self.children), default=0)
        return deepest + bool(self.entry.vertex)

    def walk(self) -> Iterator[Branch]:
        """Yields this branch and its descendants in drawing order, without individual nodes."""
        yield self
        for child in self.children:
            yield from child.walk()


class FleetTree:
    """The tree for a `GetGroupedGraph` response that has at least one outline entry."""

    def __init__(self, reply: graph_pb2.GetGroupedGraphResponse, state: GraphState) -> None:
        self._state = state
        self.vertices = {vertex.name: vertex for vertex in reply.vertices}
        self.branches: dict[str, Branch] = {}
        #: Maps each domain's vertex name to the ID of its trust domain.
        self.trust: dict[str, str] = {}
        #: The control edge from each node group, relay and controller to its upstream relay or controller.
        self.uplinks: dict[str, graph_pb2.Edge] = {}
        #: The declared relationships, worst first.
        self.declared = sorted((edge for edge in reply.edges if edge.declared), key=rank_health)
        for edge in reply.edges:
            if edge.type == graph_pb2.EDGE_TYPE_TRUST:
                self.trust[edge_source(edge)] = vertex_id(edge.to)
            elif not edge.declared:
                self.uplinks[edge_source(edge)] = edge
        self._add_domains(reply)
        self.root = self.branches[reply.entries[0].vertex]
        #: The topmost branches: the root or its parent controller, followed by endpoints outside the subtree.
        self.tops = [self._add_upstream(), *self._add_external_endpoints()]

    def find(self, name: str) -> Branch | None:
        """Returns the branch that represents a vertex. A controller or an omitted row is represented by its domain."""
        if name in self.branches or name not in self.vertices:
            return self.branches.get(name)
        return self.branches.get(f"domains/{self.vertices[name].domain}")

    def title(self, name: str) -> str:
        """Returns a vertex's display name."""
        if name.startswith("groups/"):
            return name.split("/", 3)[-1] or "Nodes"
        if name.startswith("domain-groups/") and name in self.branches:
            group = self.branches[name].entry.group
            return f"{group.first_domain} … {group.last_domain}"
        return vertex_id(name)

    def _add(self, branch: Branch) -> Branch:
        self.branches[branch.name] = branch
        if branch.parent:
            siblings = branch.parent.members if branch.kind == "node" else branch.parent.children
            siblings.append(branch)
        return branch

    def _add_domains(self, reply: graph_pb2.GetGroupedGraphResponse) -> None:
        rows: defaultdict[str, list[graph_pb2.Vertex]] = defaultdict(list)
        for vertex in reply.vertices:
            if vertex.kind in (graph_pb2.VERTEX_KIND_GROUP, graph_pb2.VERTEX_KIND_RELAY):
                rows[vertex.domain].append(vertex)
        for entry in reply.entries:
            kind: Kind = "domain" if entry.HasField("domain") else "domain-group"
            vertex = self.vertices.get(entry.vertex, graph_pb2.Vertex(name=entry.vertex))
            branch = self._add(Branch(kind, vertex, entry, self.branches.get(entry.container)))
            if branch.parent and (kind == "domain-group" or entry.child_count or branch.node_count):
                branch.is_expanded = entry.expanded
        for branch in list(self.branches.values()):
            if branch.kind == "domain" and branch.entry.expanded:
                self._add_rows(branch, rows[branch.entry.domain.id])

    def _add_rows(self, domain: Branch, rows: list[graph_pb2.Vertex]) -> None:
        """Adds a domain's relays and node groups. A group is nested in its relay, if that is drawn in this domain."""
        domain.has_more_rows = len(rows) > MAX_ROWS_PER_DOMAIN
        shown = sorted(rows, key=self._rank_row)[:MAX_ROWS_PER_DOMAIN]
        shown.sort(key=lambda vertex: vertex.name)  # Rows must not move when their health changes.
        relays = {
            vertex.name: Branch("relay", vertex, parent=domain)
            for vertex in shown
            if vertex.kind == graph_pb2.VERTEX_KIND_RELAY
        }
        expanded = self._state.expanded
        for vertex in shown:
            if vertex.name in relays:
                self._add(relays[vertex.name])
                continue
            uplink = self.uplinks.get(vertex.name)
            parent = relays.get(uplink.to, domain) if uplink else domain
            group = Branch("group", vertex, parent=parent, is_expanded=vertex.name in expanded)
            self._add(group)
            for member in vertex.group.members:
                self._add(Branch("node", member, parent=group))

    def _rank_row(self, vertex: graph_pb2.Vertex) -> tuple[bool, bool, int]:
        names = (vertex.name, *(member.name for member in vertex.group.members))
        return (
            self._state.selected not in names,
            not (vertex.group.failed_node_count or vertex.node.failed_node_count),
            rank_health(self.uplinks.get(vertex.name)),
        )

    def _add_upstream(self) -> Branch:
        """Adds the controller that the root syncs with. Returns that branch, or the root if there is none."""
        vertex = self.vertices.get(f"controllers/{self.root.entry.link.upstream_controller}")
        if vertex is None:
            return self.root
        self.root.parent = self._add(Branch("external", vertex, children=[self.root]))
        return self.root.parent

    def _add_external_endpoints(self) -> list[Branch]:
        ends = dict.fromkeys(end for edge in self.declared for end in (edge_source(edge), edge.to))
        names = [name for name in ends if name in self.vertices and not self.find(name)]
        return [self._add(Branch("external", self.vertices[name])) for name in sorted(names[:MAX_EXTERNAL_ROWS])]


def vertex_id(name: str) -> str:
    """Returns the ID from a vertex name."""
    return name.partition("/")[2]
