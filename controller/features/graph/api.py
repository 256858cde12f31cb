"""GraphService: the fleet graph, and relationships, which are its declared edges.

An edge is stored in the nearest domain that contains both its ends (docs/decisions/0020).
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Any

from controller.auth.authorizer import DomainVisibility, is_always_visible
from controller.auth.caller import Caller
from controller.features.graph.grouped import GroupedGraph
from controller.features.graph.grouped_impact import add_impacts
from controller.features.graph.health import fill_health
from controller.features.graph.reads import GraphReads
from controller.features.graph.watches import GraphWatch
from controller.fleet.edges import (
    declared_edge,
    load_declared_edges,
)
from controller.fleet.facts import Facts, committed_state, find_node_home
from controller.fleet.resource import ResourceKind
from controller.fleet.twin.fields import check_relationship
from controller.fleet.vertices import CONTROLLERS, DOMAINS, NODES, edge_endpoints
from controller.readmodel.domain_summaries import DomainTree
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.past import all_records_at, freshness_at, parse_as_of_time_ms
from controller.rpc.resources import ResourceMethods
from controller.rpc.rules.checks import endpoint_domains
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import NodeSelection, select_nodes
from controller.sync.peer_view import PeerView
from federation.errors import InvalidField, NotFound
from federation.events.aspects import RELATIONSHIP
from federation.events.identifiers import is_valid_id
from federation.state.retirement import domains_retired_after
from federation.sync.phases import SyncPhase
from federation.writes.placement import common_ancestor
from souverix.v1 import graph_pb2

#: Maximum number of values in one filter field.
MAX_FILTER_VALUES = 64

#: Hexadecimal digits of a generated id: 64 bits, so that no two edges of a domain get the same one.
GENERATED_ID_DIGITS = 16


#: Delay in ms from which a peer with a session counts as catching up. A shorter delay is normal traffic on
#: its way.
CATCHING_UP_AFTER_MS = 10_000


class GraphService(ResourceMethods[graph_pb2.Relationship]):
    """The service of one replica. `peers` returns the state of its own links."""

    kind = ResourceKind(graph_pb2.Relationship, "relationships", RELATIONSHIP)
    check = staticmethod(check_relationship)

    def __init__(self, replica: Replica, peers: Callable[[], Sequence[PeerView]]) -> None:
        super().__init__(replica)
        self._peers = peers
        self._index = replica.nodes.graph

    async def create(self, request: Any, caller: Caller) -> Any:
        """Declares an edge. Without a domain or an id, both follow from the ends and the type."""
        check_relationship(request.spec)
        full = graph_pb2.CreateRelationshipRequest()
        full.CopyFrom(request)
        full.domain = request.domain or _owning_domain(self._state, request.spec)
        full.relationship_id = request.relationship_id or generated_id(request.spec)
        return await super().create(full, caller)

    def complete(self, resource: graph_pb2.Relationship, facts: Facts, subject: str) -> None:
        """Adds the health of an edge."""
        edge = declared_edge(facts, resource.domain, subject)
        # Who may read the edge may know its health, also if one of its ends has moved out of its domain.
        condition = (
            self._reads(is_always_visible).evaluator.condition_of(edge)
            if edge is not None
            else None
        )
        if condition is not None:
            fill_health(resource.health, condition)

    def matches(self, request: Any, resource: graph_pb2.Relationship) -> bool:
        """Tells whether a list or a watch shows an edge."""
        spec = resource.spec
        return (
            (not request.types or spec.type in request.types)
            and set(request.tags) <= set(spec.tags)
            and (not request.vertex or request.vertex in edge_endpoints(spec))
        )

    def candidates(self, request: Any, scope: DomainScope) -> Sequence[str]:
        """Returns the names of the edges in the scope, or of those at the requested vertex. Raises `InvalidWrite`."""
        for field in ("types", "tags"):
            if len(getattr(request, field)) > MAX_FILTER_VALUES:
                raise InvalidField(field, f"holds more than {MAX_FILTER_VALUES} values")
        vertex = request.vertex
        collection, _, vertex_id = vertex.partition("/")
        if vertex and (collection not in (DOMAINS, NODES) or not is_valid_id(vertex_id)):
            raise InvalidField(
                "vertex", f'{vertex[:160]!r} is not of the form "nodes/{{id}}" or "domains/{{id}}"'
            )
        if not vertex or hasattr(request, "resume_token"):
            # A resumed watch must also report edges that are deleted, and no longer in the index.
            return super().candidates(request, scope)
        edges = self._index.edges()
        names = {edge.relationship for edge in (*edges.out_of(vertex), *edges.into(vertex))}
        return sorted(name for name in names if scope.holds(name.split("/")[1]))

    async def get_graph(
        self, request: graph_pb2.GetGraphRequest, caller: Caller
    ) -> graph_pb2.GetGraphResponse:
        """Returns the part of the graph around a vertex, now or as it was known at a past time."""
        sees = self._replica.authorizer.sees(caller)
        if not request.HasField("as_of_time"):
            return (await self._filtered_reads(request, sees)).surroundings_of(request)
        time_ms, domain = parse_as_of_time_ms(request), self._domain_of(request.root)
        domains = DomainTree(self._state, domains_retired_after(self._state, time_ms)).subtree(
            domain
        )
        facts = await all_records_at(self._replica, domains, time_ms)
        freshness = freshness_at(self._replica, facts, time_ms)
        nodes = await self._selection(request, domains, sees)
        reads = GraphReads(facts, load_declared_edges(facts), freshness, sees, nodes=nodes)
        return reads.surroundings_of(request)

    async def get_grouped_graph(
        self, request: graph_pb2.GetGroupedGraphRequest, caller: Caller
    ) -> graph_pb2.GetGroupedGraphResponse:
        """Returns the graph of a subtree with its nodes in groups, now or as it was known at a past time."""
        replica, sees = self._replica, self._replica.authorizer.sees(caller)
        request.domain = request.domain or replica.config.controller.domain
        domains = DomainScope(replica, request).domains()
        if request.HasField("as_of_time"):
            facts = await all_records_at(replica, domains, parse_as_of_time_ms(request))
            nodes = await select_nodes(replica, request, domains)
            freshness = freshness_at(replica, facts, parse_as_of_time_ms(request))
            reads, pending = GraphReads(facts, load_declared_edges(facts), freshness, sees), 0
        else:
            nodes = await select_nodes(replica, request, domains)
            reads, pending = self._reads(sees), replica.nodes.freshness().pending
        graph = GroupedGraph(reads, nodes, domains)
        add_impacts(graph, request.failing_vertex)
        graph.reply.pending_node_count = pending
        return graph.reply

    async def watch_graph(
        self, request: graph_pb2.WatchGraphRequest, caller: Caller
    ) -> AsyncIterator[graph_pb2.WatchGraphResponse]:
        """Streams the part of the graph around a vertex, then every change."""
        reads = partial(self._filtered_reads, request, self._replica.authorizer.sees(caller))
        async for step in GraphWatch(reads, self._change_marker, request).steps(
            request.resume_token
        ):
            yield step

    async def get_impact(
        self, request: graph_pb2.GetImpactRequest, caller: Caller
    ) -> graph_pb2.GetImpactResponse:
        """Returns what depends on a vertex."""
        return self._reads(self._replica.authorizer.sees(caller)).impact(request)

    async def find_paths(
        self, request: graph_pb2.FindPathsRequest, caller: Caller
    ) -> graph_pb2.FindPathsResponse:
        """Returns paths between two vertices."""
        return self._reads(self._replica.authorizer.sees(caller)).paths(request)

    async def _selection(
        self, request: Any, domains: Iterable[str], sees: DomainVisibility
    ) -> NodeSelection | None:
        if not request.node_filter:
            return None
        return await select_nodes(self._replica, request, [*filter(sees, domains)])

    async def _filtered_reads(self, request: Any, sees: DomainVisibility) -> GraphReads:
        nodes = await self._selection(request, self._state.authority.records, sees)
        return self._reads(sees, nodes)

    def _reads(self, sees: DomainVisibility, nodes: NodeSelection | None = None) -> GraphReads:
        freshness = current_freshness(self._replica)
        return GraphReads(
            self._state, self._index.edges(), freshness, sees, self._catching_up(), nodes
        )

    def _domain_of(self, vertex: str) -> str:
        """Returns the domain in which a vertex lives, or lived; for a domain, itself. By default, that of this
        controller.
        """
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            home = find_node_home(self._state, vertex)
            return home.domain if home is not None else ""
        if collection == CONTROLLERS:
            return min(self._state.authority.domains_represented_by(vertex_id), default="")
        return vertex_id or self._replica.config.controller.domain

    def _change_marker(self) -> Hashable:
        """Returns a value that changes with each commit and with each change of a session here."""
        sessions = frozenset((view.controller, view.phase) for view in self._peers())
        return self._replica.state.next_offset, sessions, self._catching_up()

    def _catching_up(self) -> frozenset[str]:
        return frozenset(
            view.controller
            for view in self._peers()
            if view.phase is SyncPhase.SYNCING
            and view.next_sync_ms is None  # Else it is held back on purpose.
            and view.debt is not None
            and view.debt.behind_ms >= CATCHING_UP_AFTER_MS
        )


def generated_id(spec: graph_pb2.RelationshipSpec) -> str:
    """Returns the id of an edge that was declared without one. It depends only on the ends and the type."""
    start, end = edge_endpoints(spec)
    preimage = f"{start}\0{end}\0{spec.type}".encode()
    return f"r-{hashlib.sha256(preimage).hexdigest()[:GENERATED_ID_DIGITS]}"


def _owning_domain(facts: Facts, spec: graph_pb2.RelationshipSpec) -> str:
    """Returns the domain that stores an edge. Raises `NotFound` with advice if an end is not known here."""
    try:
        one, other = endpoint_domains(facts, spec)
    except NotFound as error:
        raise NotFound(
            f"{error}; name the domain that holds both ends, or ask the controller of one above them",
            **error.metadata,
        ) from error
    return common_ancestor(committed_state(facts).authority, one, other)
