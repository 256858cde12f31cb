"""GraphService: queries the fleet graph, and manages relationships (user-declared edges).

A relationship is stored in the lowest domain that contains both endpoints, so that its owner has authority over both.
"""

import hashlib
from collections.abc import AsyncIterator, Hashable, Iterable, Sequence
from functools import partial
from typing import Any

from controller.auth.authorizer import DomainVisibility, is_always_visible
from controller.auth.caller import Caller
from controller.features.graph.grouped import GroupedGraph
from controller.features.graph.grouped_impact import add_impacts
from controller.features.graph.health import fill_health
from controller.features.graph.outlined import OutlinedGraph, check_outline
from controller.features.graph.reads import GraphReader
from controller.features.graph.watches import GraphWatch
from controller.fleet.graph.edges import get_declared_edge, load_declared_edges
from controller.fleet.graph.vertices import CONTROLLERS, DOMAINS, NODES, edge_endpoints, make_vertex_name
from controller.fleet.resource import ResourceKind
from controller.fleet.state_view import StateView, committed_state, find_node_placement
from controller.fleet.twin.fields import check_relationship
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.domain_summaries import DomainTree
from controller.replica.node_rules import get_current_freshness
from controller.rpc.admission.checks import endpoint_domains
from controller.rpc.graph_sources import DomainSource, RolloutSource
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_all_past_records
from controller.rpc.host import Host
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import NodeSelection, select_nodes
from controller.sync.peer_view import PeerView
from federation.errors import InvalidField, NotFound
from federation.events.aspects import RELATIONSHIP
from federation.state.retirement import domains_retired_after
from federation.writes.placement import common_ancestor
from souverix.typed_values import describe_invalid_name, is_valid_id
from souverix.v1 import domain_pb2, graph_pb2

#: Maximum number of values in one filter field.
MAX_FILTER_VALUES = 64

#: The number of hex digits in a generated ID. With 64 bits, collisions within a domain are negligible.
GENERATED_ID_DIGITS = 16


#: The sync lag at which a connected peer is considered to be catching up. A shorter lag is normal in-flight traffic.
CATCHING_UP_AFTER_MS = 10_000


class GraphService(ResourceMethods[graph_pb2.Relationship]):
    """Implements the graph and relationship RPCs."""

    kind = ResourceKind(graph_pb2.Relationship, "relationships", RELATIONSHIP)
    check = staticmethod(check_relationship)

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._host, self._links = host, host.links
        self._index = host.replica.nodes.graph

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates a relationship. The default domain and ID are derived from its endpoints and type."""
        check_relationship(request.spec)
        resolved_request = graph_pb2.CreateRelationshipRequest()
        resolved_request.CopyFrom(request)
        resolved_request.domain = request.domain or _find_owning_domain(self._state, request.spec)
        resolved_request.relationship_id = request.relationship_id or generated_id(request.spec)
        return await super().create(resolved_request, caller)

    def fill_computed_fields(self, resource: graph_pb2.Relationship, state_view: StateView, subject: str) -> None:
        """Sets the relationship's health."""
        edge = get_declared_edge(state_view, resource.domain, subject)
        # Anyone who can read the edge may see its health, even if an endpoint has moved out of the edge's domain.
        condition = self._create_reader(is_always_visible).evaluator.evaluate(edge) if edge is not None else None
        if condition is not None:
            fill_health(resource.health, condition)

    def matches(self, request: Any, resource: graph_pb2.Relationship) -> bool:
        """Returns whether a relationship passes the filters of a list or watch request."""
        spec = resource.spec
        return (
            (not request.types or spec.type in request.types)
            and set(request.tags) <= set(spec.tags)
            and (not request.vertex or request.vertex in edge_endpoints(spec))
        )

    def candidates(self, request: Any, scope: DomainScope) -> Sequence[str]:
        """Returns the relationship names in scope, narrowed to the requested vertex if any. Raises `InvalidWrite`."""
        for field in ("types", "tags"):
            if len(getattr(request, field)) > MAX_FILTER_VALUES:
                raise InvalidField(field, f"must have at most {MAX_FILTER_VALUES} values")
        vertex = request.vertex
        collection, _, vertex_id = vertex.partition("/")
        if vertex and (collection not in (DOMAINS, NODES) or not is_valid_id(vertex_id)):
            raise InvalidField("vertex", describe_invalid_name(vertex, "nodes/{id}", "domains/{id}"))
        if not vertex or hasattr(request, "resume_token"):
            # A resumed watch must also report deleted edges, which are no longer in the index.
            return super().candidates(request, scope)
        edges = self._index.edges()
        names = {edge.relationship for edge in (*edges.list_outgoing(vertex), *edges.into(vertex))}
        return sorted(name for name in names if scope.covers(name.split("/")[1]))

    async def get_graph(self, request: graph_pb2.GetGraphRequest, caller: Caller) -> graph_pb2.GetGraphResponse:
        """Returns the subgraph around a vertex, optionally as of an earlier time."""
        can_view = self._replica.authorizer.build_visibility_predicate(caller)
        if not request.HasField("as_of_time"):
            return (await self._create_filtered_reader(request, can_view)).get_graph(request)
        time_ms, domain = parse_as_of_time_ms(request), self._vertex_domain(request.root)
        domains = DomainTree(self._state, domains_retired_after(self._state, time_ms)).subtree(domain)
        state_view = await read_all_past_records(self._replica, domains, time_ms)
        freshness = compute_past_freshness(self._replica, state_view, time_ms)
        nodes = await self._apply_node_filter(request, domains, can_view)
        reader = GraphReader(state_view, load_declared_edges(state_view), freshness, can_view, nodes=nodes)
        return reader.get_graph(request)

    async def get_grouped_graph(
        self, request: graph_pb2.GetGroupedGraphRequest, caller: Caller
    ) -> graph_pb2.GetGroupedGraphResponse:
        """Returns a subtree's graph with similar nodes grouped, optionally as of an earlier time."""
        check_outline(request)
        request.domain = request.domain or self._replica.config.controller.domain
        domains = DomainScope(self._replica, request, caller).domains()
        if request.HasField("outline"):
            reply = await self._build_outline(request, domains, caller)
        else:
            graph = GroupedGraph(*await self._read_subtree(request, domains, caller), domains)
            add_impacts(graph, request.failing_vertex)
            reply = graph.reply
        if not request.HasField("as_of_time"):
            reply.pending_node_count = self._replica.nodes.freshness().pending
        return reply

    async def _build_outline(
        self, request: graph_pb2.GetGroupedGraphRequest, domains: Sequence[str], caller: Caller
    ) -> graph_pb2.GetGroupedGraphResponse:
        is_current = not request.HasField("as_of_time")
        list_request = domain_pb2.ListDomainsRequest(
            view=domain_pb2.DOMAIN_VIEW_SUMMARY, as_of_time=None if is_current else request.as_of_time
        )
        domain_reader = await self._host.get(DomainSource).create_reader(list_request, domains, caller)
        summaries, rollout = domain_reader.require_summaries("outline"), None
        if request.rollout and is_current:
            source = self._host.get(RolloutSource)
            rollout = await source.classify_nodes(request.rollout, request.domain)
        reader, nodes = await self._read_subtree(request, domains, caller, summaries.freshness)
        if not is_current:
            exists = reader.topology.exists
            domains = [domain for domain in domains if exists(make_vertex_name(DOMAINS, domain))]

        def find_peer(controller: str) -> PeerView | None:
            is_live = is_current and self._replica.is_leader
            return self._links.find_peer(controller) if is_live else None

        graph = OutlinedGraph(request, reader, nodes, domain_reader, summaries, find_peer, rollout)
        return graph.build(domains)

    async def _read_subtree(
        self,
        request: graph_pb2.GetGroupedGraphRequest,
        domains: Sequence[str],
        caller: Caller,
        freshness: Freshness | None = None,
    ) -> tuple[GraphReader, NodeSelection]:
        """Returns the graph and the nodes of `domains` at the requested time. A current read reuses `freshness`."""
        replica = self._replica
        can_view = replica.authorizer.build_visibility_predicate(caller)
        if not request.HasField("as_of_time"):
            nodes = await select_nodes(replica, request, domains)
            nodes = nodes._replace(freshness=freshness or nodes.freshness)
            return self._create_reader(can_view, nodes), nodes
        time_ms = parse_as_of_time_ms(request)
        state_view = await read_all_past_records(replica, domains, time_ms)
        nodes = await select_nodes(replica, request, domains)
        freshness = compute_past_freshness(replica, state_view, time_ms)
        # The selection's own view covers only the domains that have nodes.
        nodes = nodes._replace(state_view=state_view, freshness=freshness)
        return GraphReader(state_view, load_declared_edges(state_view), freshness, can_view), nodes

    async def watch_graph(
        self, request: graph_pb2.WatchGraphRequest, caller: Caller
    ) -> AsyncIterator[graph_pb2.WatchGraphResponse]:
        """Streams the subgraph around a vertex, followed by its changes."""
        create_reader = partial(
            self._create_filtered_reader, request, self._replica.authorizer.build_visibility_predicate(caller)
        )
        async for response in GraphWatch(create_reader, self._change_marker, request).stream(request.resume_token):
            yield response

    async def get_impact(self, request: graph_pb2.GetImpactRequest, caller: Caller) -> graph_pb2.GetImpactResponse:
        """Returns the vertices that would be affected if a vertex failed."""
        return self._create_reader(self._replica.authorizer.build_visibility_predicate(caller)).get_impact(request)

    async def _apply_node_filter(
        self, request: Any, domains: Iterable[str], can_view: DomainVisibility
    ) -> NodeSelection | None:
        if not request.node_filter:
            return None
        return await select_nodes(self._replica, request, [*filter(can_view, domains)])

    async def _create_filtered_reader(self, request: Any, can_view: DomainVisibility) -> GraphReader:
        nodes = await self._apply_node_filter(request, self._state.authority.records, can_view)
        return self._create_reader(can_view, nodes)

    def _create_reader(self, can_view: DomainVisibility, nodes: NodeSelection | None = None) -> GraphReader:
        freshness = nodes.freshness if nodes else get_current_freshness(self._replica)
        return GraphReader(self._state, self._index.edges(), freshness, can_view, self._find_lagging_peers(), nodes)

    def _vertex_domain(self, vertex: str) -> str:
        """Returns the domain that contains or last contained a vertex. For a domain vertex, returns that domain."""
        collection, _, vertex_id = vertex.partition("/")
        if collection == NODES:
            placement = find_node_placement(self._state, vertex)
            return placement.domain if placement is not None else ""
        if collection == CONTROLLERS:
            return min(self._state.authority.find_domains_represented_by(vertex_id), default="")
        return vertex_id or self._replica.config.controller.domain

    def _change_marker(self) -> Hashable:
        """Returns a value that changes on every commit and whenever a sync session changes state."""
        sessions = frozenset((peer.controller, peer.phase) for peer in self._links.peers())
        return self._replica.state.next_offset, sessions, self._find_lagging_peers()

    def _find_lagging_peers(self) -> frozenset[str]:
        return frozenset(self._links.iter_lagging_peers(CATCHING_UP_AFTER_MS))


def generated_id(spec: graph_pb2.RelationshipSpec) -> str:
    """Derives a relationship's default ID from its endpoints and type."""
    start, end = edge_endpoints(spec)
    preimage = f"{start}\0{end}\0{spec.type}".encode()
    return f"r-{hashlib.sha256(preimage).hexdigest()[:GENERATED_ID_DIGITS]}"


def _find_owning_domain(state_view: StateView, spec: graph_pb2.RelationshipSpec) -> str:
    """Returns the domain that should store a relationship. Raises `NotFound` if an endpoint is unknown."""
    try:
        start_domain, end_domain = endpoint_domains(state_view, spec)
    except NotFound as error:
        raise NotFound(
            f"{error}; specify the domain that contains both endpoints, or send the request to the "
            "controller of a common ancestor domain",
            **error.metadata,
        ) from error
    return common_ancestor(committed_state(state_view).authority, start_domain, end_domain)
