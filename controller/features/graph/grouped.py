"""Builds a subtree's graph with similar nodes collapsed into groups.

Groups are counted from the columnar node table. Only relays and the endpoints of declared edges are read individually.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, NamedTuple

import numpy as np
from google.protobuf.message import Message

from controller.features.graph.health import TYPES_WITH_HEALTH, UPLINK_HEALTH, HealthCondition, fill_health
from controller.features.graph.outline import Entry, Outline
from controller.features.graph.reads import GraphReader
from controller.fleet.graph.vertices import (
    CONTROLLERS,
    DOMAINS,
    NODES,
    Edge,
    EdgeType,
    make_vertex_name,
    parse_vertex_id,
)
from controller.fleet.state_view import set_time
from controller.readmodel.columns import NodeColumns
from controller.readmodel.grouping import Grouping
from controller.readmodel.row_groups import Rows
from controller.rpc.paging import PageBudget
from controller.rpc.selection import NodeSelection
from souverix.formatting import aggregate_health
from souverix.v1 import graph_pb2, node_pb2

GROUPS = "groups"

#: The limit on each of relays, groups, declared edges and impacts in a response. A diagram cannot show more, and
#: reading them blocks other requests.
MAX_PER_KIND = 2_000


class NodeGroupKey(NamedTuple):
    """The attributes shared by the nodes of a group. Field names match node table columns."""

    domain: str
    relay: str
    component_type: str

    @classmethod
    def from_row(cls, columns: NodeColumns, row: int) -> NodeGroupKey:
        """Returns the group of the node in `row`."""
        return cls(*(columns.get_value(column, row) for column in cls._fields))

    @property
    def name(self) -> str:
        """The group's vertex name."""
        return "/".join((GROUPS, *self))


_GROUPINGS = [Grouping(column) for column in NodeGroupKey._fields]


class GroupedGraph:
    """Builds the grouped graph of the selected nodes in `reply`.

    Args:
        reader: The source of vertices and edges.
        nodes: The selected nodes.
        domains: The domains that the graph covers, parents first.
        outline: The visible part of those domains. By default, everything is visible.
        grouped_domains: The domains whose relays and groups are needed. Defaults to all.
    """

    def __init__(
        self,
        reader: GraphReader,
        nodes: NodeSelection,
        domains: Sequence[str],
        outline: Outline | None = None,
        grouped_domains: set[str] | None = None,
    ) -> None:
        self.topology = reader.topology
        self._reader, self._nodes, self._outline = reader, nodes, outline
        self._budget = PageBudget()
        self.reply = graph_pb2.GetGroupedGraphResponse(as_of_time=nodes.freshness.find_oldest_as_of_time(domains))
        #: The vertices in `reply`, and the relays and groups that the outline hides.
        self.vertices: dict[str, graph_pb2.Vertex] = {}
        #: Maps each group, relay and controller to its upstream relay or controller.
        self.uplinks: dict[str, str] = {}
        #: For each aggregated edge, the number of underlying edges in each condition.
        self._edges: defaultdict[Edge, Counter[HealthCondition]] = defaultdict(Counter)
        self._add_domains(domains if outline is None else outline.listed)
        if outline is not None:
            self._add_domain_groups(outline)
        relays, others = self.find_rows(grouped_domains or set(domains))
        for relay in self.truncate(nodes.columns.subjects(relays)):
            self._add_with_uplink(relay)
        self._add_groups(others)
        #: The declared edges with at least one endpoint in this graph.
        self.declared = self.truncate(self.topology.filter_visible(self._incident_edges(domains), TYPES_WITH_HEALTH))
        for edge in self.declared:
            self._count_declared_edge(edge)
        for edge, conditions in self._edges.items():
            if self.find_visible(edge.start) == edge.start:
                self._add_edge(edge._replace(end=self.find_visible(edge.end)), conditions)

    def find_rows(self, domains: set[str]) -> tuple[Rows, Rows]:
        """Returns the rows of the selected relays in `domains`, and those of the other selected nodes."""
        columns = self._nodes.columns
        rows = np.flatnonzero(self._nodes.mask & columns.in_domains(domains))
        is_relay = columns.column("kind", rows) == node_pb2.NODE_KIND_RELAY
        return rows[is_relay], rows[~is_relay]

    def covers(self, name: str) -> bool:
        """Returns whether `name` is one of the graph's vertices or selected nodes."""
        return name in self.vertices or (name.startswith(f"{NODES}/") and self._nodes.has(name))

    def find_visible(self, name: str) -> str:
        """Returns the collapsed domain or domain group that hides a vertex, or else the vertex itself."""
        entry = self._find_collapsed_entry(name)
        return name if entry is None else entry.name

    def _find_collapsed_entry(self, name: str) -> Entry | None:
        collection, _, rest = name.partition("/")
        if self._outline is None or collection not in (DOMAINS, GROUPS, NODES):
            return None
        domain = self.topology.vertex_domain(name) if collection == NODES else rest.partition("/")[0]
        entry = self._outline.find_entry(domain)
        return None if entry is None or entry.is_expanded else entry

    def truncate[T](self, items: Iterable[T]) -> list[T]:
        """Returns the first `MAX_PER_KIND` items, and marks the response as truncated if there are more."""
        first_items = list(islice(items, MAX_PER_KIND + 1))
        self.reply.truncated |= len(first_items) > MAX_PER_KIND
        return first_items[:MAX_PER_KIND]

    def resolve_vertex(self, endpoint: str) -> str:
        """Returns the vertex that represents an edge endpoint: the endpoint itself, its group, or else its domain."""
        if endpoint in self.vertices or not endpoint.startswith(f"{NODES}/"):
            return endpoint
        columns = self._nodes.columns
        row = columns.ids.find_row(parse_vertex_id(endpoint))
        if row is not None and self._nodes.mask[row]:
            group = NodeGroupKey.from_row(columns, row)
            is_added = group.name in self.vertices
            return group.name if is_added else make_vertex_name(DOMAINS, group.domain)
        domain = self.topology.vertex_domain(endpoint)
        return make_vertex_name(DOMAINS, domain) if domain else endpoint

    def _add_domains(self, domains: Iterable[str]) -> None:
        for domain in domains:
            vertex = make_vertex_name(DOMAINS, domain)
            if not self.topology.exists(vertex):  # Created after the requested time.
                continue
            self._add_vertex(vertex)
            for edge in self.topology.outgoing(vertex, (EdgeType.TRUST,)):
                self._add_edge(edge, Counter())
            serving, controller = self.topology.serving_controller(domain)
            if serving == domain:
                self._add_with_uplink(make_vertex_name(CONTROLLERS, controller))
            elif controller:
                self._add_vertex(make_vertex_name(CONTROLLERS, controller))

    def _add_domain_groups(self, outline: Outline) -> None:
        for entry in outline.entries:
            if entry.is_group:
                kind, parent = graph_pb2.VERTEX_KIND_DOMAIN_GROUP, outline.parents[entry.domains[0]]
                self._try_append_vertex(graph_pb2.Vertex(name=entry.name, kind=kind, domain=parent))

    def _add_with_uplink(self, vertex: str) -> None:
        """Adds a relay or controller vertex, and the control edge to its upstream vertex."""
        self._add_vertex(vertex)
        for edge in self.topology.outgoing(vertex, (EdgeType.CONTROL,)):
            if not edge.relationship and vertex not in self.uplinks:
                self.uplinks[vertex] = edge.end
                self._count_edge(edge, edge)

    def _add_groups(self, rows: Any) -> None:
        """Adds a vertex for each node group, and an edge to the group's relay or controller."""
        groups = self.truncate(self._count_groups(rows))
        relayed_domains = {group.domain for group, _, _ in groups if group.relay}
        for group, modes, failed_count in sorted(groups):
            vertex = graph_pb2.Vertex(name=group.name, kind=graph_pb2.VERTEX_KIND_GROUP, domain=group.domain)
            nodes = vertex.group
            nodes.component_type = group.component_type
            nodes.node_count, nodes.failed_node_count = modes.total(), failed_count
            since_ms = self._nodes.freshness.unreachable_since_ms(group.domain)
            if since_ms is not None:
                set_time(vertex.unreachable_since_time, since_ms)
            if since_ms is None or group.domain not in relayed_domains:
                clauses = (grouping.condition(value or None) for grouping, value in zip(_GROUPINGS, group, strict=True))
                nodes.filter = " AND ".join((*clauses, "NOT kind = RELAY"))
            controller = self.topology.serving_controller(group.domain)[1]
            upstream = (
                make_vertex_name(NODES, group.relay) if group.relay else make_vertex_name(CONTROLLERS, controller)
            )
            conditions: Counter[HealthCondition] = Counter()
            for mode, count in modes.items():
                nodes.modes.add(mode=mode, node_count=count)
                conditions[HealthCondition(UPLINK_HEALTH[mode], since_ms=since_ms)] += count
            if self._try_append_vertex(vertex):
                self.uplinks[group.name] = upstream
                self._edges[Edge(group.name, upstream, EdgeType.CONTROL)] = conditions

    def _count_groups(self, rows: Any) -> Iterator[tuple[NodeGroupKey, Counter[Any], int]]:
        """Groups node rows, and yields (group, node counts by connectivity mode, failed node count)."""
        columns = self._nodes.columns
        codes = [columns.column(name, rows) for name in (*NodeGroupKey._fields, "mode")]
        codes.append(columns.column("health", rows) == node_pb2.RUNTIME_HEALTH_FAILED)
        shape = [int(column.max(initial=0)) + 1 for column in codes]
        keys, counts = np.unique(np.ravel_multi_index(tuple(codes), shape), return_counts=True)
        cells = zip(*(array.tolist() for array in (*np.unravel_index(keys, shape), counts)), strict=True)
        values = [columns.values[name].values for name in NodeGroupKey._fields]
        for group_codes, group_cells in groupby(cells, lambda cell: cell[: len(values)]):
            group = NodeGroupKey(*(dictionary[code] for dictionary, code in zip(values, group_codes, strict=True)))
            is_current = self._nodes.freshness.unreachable_since_ms(group.domain) is None
            modes, failed_count = Counter[int](), 0
            for *_, mode, has_failed, count in group_cells:
                modes[mode if is_current and mode in UPLINK_HEALTH else 0] += count
                failed_count += has_failed * count
            yield group, modes, failed_count

    def _incident_edges(self, domains: Sequence[str]) -> Iterator[Edge]:
        """Yields the user-declared edges that touch the given domains or the selected nodes."""
        declared_edges, columns = self.topology.declared, self._nodes.columns
        ids = [parse_vertex_id(name) for name in declared_edges.vertices() if name.startswith(f"{NODES}/")]
        rows = columns.ids.find_rows(ids).astype(np.int64)
        included_vertices = {make_vertex_name(DOMAINS, domain) for domain in domains}
        included_vertices.update(columns.subjects(rows[self._nodes.mask[rows]]))
        for vertex in sorted(included_vertices & declared_edges.vertices()):
            yield from declared_edges.list_outgoing(vertex)
            yield from (edge for edge in declared_edges.into(vertex) if edge.start not in included_vertices)

    def _count_declared_edge(self, edge: Edge) -> None:
        """Counts a declared edge between the vertices that show its ends, unless it is inside a collapsed entry."""
        start, end = (self.find_visible(self.resolve_vertex(name)) for name in (edge.start, edge.end))
        if start != end or self._find_collapsed_entry(self.resolve_vertex(edge.start)) is None:
            self._count_edge(Edge(start, end, edge.type, relationship="any"), edge)

    def _count_edge(self, aggregate: Edge, edge: Edge) -> None:
        """Counts the health of `edge` towards the aggregated edge that represents it."""
        if condition := self._reader.evaluator.evaluate(edge):
            self._edges[aggregate][condition] += 1

    def _add_edge(self, edge: Edge, conditions: Counter[HealthCondition]) -> None:
        """Adds an aggregated edge with its health counts to the response, if it fits."""
        message = graph_pb2.Edge(to=edge.end, type=graph_pb2.EdgeType.Name(edge.type))
        setattr(message, "from", edge.start)
        message.declared = bool(edge.relationship)
        for health in sorted({condition.health for condition in conditions}):
            count = sum(count for condition, count in conditions.items() if condition.health is health)
            message.counts.add(state=graph_pb2.EdgeHealthState.Name(health), edge_count=count)
        if len(conditions) == 1:
            fill_health(message.health, *conditions)
        elif conditions:
            message.health.state = aggregate_health(message.counts)
            if times_ms := [condition.since_ms for condition in conditions if condition.since_ms]:
                set_time(message.health.unreachable_since_time, min(times_ms))
        if self._add_vertex(edge.start) and self._add_vertex(edge.end) and self.try_reserve(message):
            self.reply.edges.append(message)

    def _add_vertex(self, name: str) -> bool:
        if name in self.vertices:
            return True
        vertex = graph_pb2.Vertex()
        self._reader.fill_vertex(vertex, name)
        return self._try_append_vertex(vertex)

    def _try_append_vertex(self, vertex: graph_pb2.Vertex) -> bool:
        if self.find_visible(vertex.name) != vertex.name:
            self.vertices[vertex.name] = vertex
        elif self.try_reserve(vertex):
            self.reply.vertices.append(vertex)
            self.vertices[vertex.name] = self.reply.vertices[-1]
        return vertex.name in self.vertices

    def try_reserve(self, message: Message) -> bool:
        """Reserves response space for a message. Returns False and marks the response as truncated if it is full."""
        fits = self._budget.try_add(message)
        self.reply.truncated |= not fits
        return fits
