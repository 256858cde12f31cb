"""The graph of a subtree with its nodes in groups. Nodes are counted in the columns; only relays and the ends of
declared edges are read one by one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, NamedTuple, TypeVar

import numpy as np

from controller.features.graph.health import DELIVERY, WITH_HEALTH, Condition, fill_health
from controller.features.graph.reads import GraphReads
from controller.fleet.facts import set_time
from controller.fleet.vertices import (
    CONTROLLERS,
    DOMAINS,
    NODES,
    Edge,
    EdgeType,
    make_vertex_name,
    parse_vertex_id,
)
from controller.readmodel.grouping import Grouping
from controller.rpc.paging import PageBudget
from controller.rpc.selection import NodeSelection
from souverix.formatting import aggregate_health
from souverix.v1 import graph_pb2, node_pb2

T = TypeVar("T")

#: Most relays, groups, declared edges and impacts of one answer, each. A picture cannot show more, and other calls
#: wait while they are read.
MAX_OF_A_KIND = 2_000


class Group(NamedTuple):
    """What the nodes of a group have in common. The fields are columns."""

    domain: str
    relay: str
    component_type: str

    @property
    def name(self) -> str:
        """The name of its vertex."""
        return "/".join(("groups", *self))


_GROUPINGS = [Grouping(column) for column in Group._fields]


class GroupedGraph:
    """Composes `reply` for some domains, parents first, and their selected nodes."""

    def __init__(self, reads: GraphReads, nodes: NodeSelection, domains: Sequence[str]) -> None:
        self.surroundings = reads.surroundings
        self._reads, self._nodes = reads, nodes
        self._budget = PageBudget()
        self.reply = graph_pb2.GetGroupedGraphResponse(as_of_time=nodes.freshness.oldest(domains))
        self.vertices: dict[str, graph_pb2.Vertex] = {}
        #: What controls each group, relay and controller.
        self.uplinks: dict[str, str] = {}
        #: How many single edges of each condition an edge stands for.
        self._edges: defaultdict[Edge, Counter[Condition]] = defaultdict(Counter)
        self._add_domains(domains)
        is_relay = nodes.columns.column("kind") == node_pb2.NODE_KIND_RELAY
        for relay in self.bounded(nodes.columns.subjects(np.flatnonzero(nodes.mask & is_relay))):
            self._add_with_uplink(relay)
        self._add_groups(np.flatnonzero(nodes.mask & ~is_relay))
        #: The declared edges with an end in this graph.
        self.declared = self.bounded(
            self.surroundings.visible(self._touching(domains), WITH_HEALTH)
        )
        for edge in self.declared:
            start, end = self.vertex_of(edge.start), self.vertex_of(edge.end)
            self._count(Edge(start, end, edge.type, relationship="any"), edge)
        for edge, conditions in self._edges.items():
            self._add_edge(edge, conditions)

    def bounded(self, items: Iterable[T]) -> list[T]:
        """Returns the first `MAX_OF_A_KIND` items. If there are more, the reply says so."""
        first = list(islice(items, MAX_OF_A_KIND + 1))
        self.reply.truncated |= len(first) > MAX_OF_A_KIND
        return first[:MAX_OF_A_KIND]

    def vertex_of(self, end: str) -> str:
        """Returns the vertex that stands for the end of a single edge: itself, its group, or else its domain."""
        if end in self.vertices or not end.startswith(f"{NODES}/"):
            return end
        columns = self._nodes.columns
        row = columns.ids.row_of(parse_vertex_id(end))
        if row is not None and self._nodes.mask[row]:
            group = Group(
                *(columns.values[c].values[columns.column(c)[row]] for c in Group._fields)
            )
            if group.name in self.vertices:
                return group.name
        domain = self.surroundings.domain_of(end)
        return make_vertex_name(DOMAINS, domain) if domain else end

    def _add_domains(self, domains: Sequence[str]) -> None:
        for domain in domains:
            vertex = make_vertex_name(DOMAINS, domain)
            if not self.surroundings.exists(vertex):  # It was made after a past time.
                continue
            self._add_vertex(vertex)
            for edge in self.surroundings.out_of(vertex, (EdgeType.TRUST,)):
                self._add_edge(edge, Counter())
            serving, controller = self.surroundings.serving_controller_of(domain)
            if serving == domain:
                self._add_with_uplink(make_vertex_name(CONTROLLERS, controller))
            elif controller:
                self._add_vertex(make_vertex_name(CONTROLLERS, controller))

    def _add_with_uplink(self, vertex: str) -> None:
        self._add_vertex(vertex)
        for edge in self.surroundings.out_of(vertex, (EdgeType.CONTROL,)):
            if not edge.relationship and vertex not in self.uplinks:
                self.uplinks[vertex] = edge.end
                self._count(edge, edge)

    def _add_groups(self, rows: Any) -> None:
        groups = self.bounded(self._groups(rows))
        relayed = {group.domain for group, _, _ in groups if group.relay}
        for group, modes, failed_count in sorted(groups):
            vertex = graph_pb2.Vertex(
                name=group.name, kind=graph_pb2.VERTEX_KIND_GROUP, domain=group.domain
            )
            nodes = vertex.group
            nodes.component_type = group.component_type
            nodes.node_count, nodes.failed_node_count = modes.total(), failed_count
            since_ms = self._nodes.freshness.unreachable_since_ms(group.domain)
            if since_ms is not None:
                set_time(vertex.unreachable_since_time, since_ms)
            if since_ms is None or group.domain not in relayed:
                tests = (g.condition(v or None) for g, v in zip(_GROUPINGS, group, strict=True))
                nodes.filter = " AND ".join((*tests, "NOT kind = RELAY"))
            controller = self.surroundings.serving_controller_of(group.domain)[1]
            above = (
                make_vertex_name(NODES, group.relay)
                if group.relay
                else make_vertex_name(CONTROLLERS, controller)
            )
            conditions: Counter[Condition] = Counter()
            for mode, count in modes.items():
                nodes.modes.add(mode=mode, node_count=count)
                conditions[Condition(DELIVERY[mode], since_ms=since_ms)] += count
            if self._put(vertex):
                self.uplinks[group.name] = above
                self._edges[Edge(group.name, above, EdgeType.CONTROL)] = conditions

    def _groups(self, rows: Any) -> Iterator[tuple[Group, Counter[Any], int]]:
        """Yields the groups of some rows, each with its nodes by their present mode, and how many have failed."""
        columns = self._nodes.columns
        codes = [columns.column(name, rows) for name in (*Group._fields, "mode")]
        codes.append(columns.column("health", rows) == node_pb2.RUNTIME_HEALTH_FAILED)
        shape = [int(each.max(initial=0)) + 1 for each in codes]
        keys, counts = np.unique(np.ravel_multi_index(tuple(codes), shape), return_counts=True)
        cells = zip(
            *(each.tolist() for each in (*np.unravel_index(keys, shape), counts)), strict=True
        )
        values = [columns.values[name].values for name in Group._fields]
        for shared, same in groupby(cells, lambda cell: cell[: len(values)]):
            group = Group(*(each[code] for each, code in zip(values, shared, strict=True)))
            is_current = self._nodes.freshness.unreachable_since_ms(group.domain) is None
            modes, failed_count = Counter[int](), 0
            for *_, mode, has_failed, count in same:
                modes[mode if is_current and mode in DELIVERY else 0] += count
                failed_count += has_failed * count
            yield group, modes, failed_count

    def _touching(self, domains: Sequence[str]) -> Iterator[Edge]:
        declared, columns = self.surroundings.declared, self._nodes.columns
        ids = [
            parse_vertex_id(each) for each in declared.vertices() if each.startswith(f"{NODES}/")
        ]
        rows = columns.ids.rows_of(ids).astype(np.int64)
        inside = {make_vertex_name(DOMAINS, domain) for domain in domains}
        inside.update(columns.subjects(rows[self._nodes.mask[rows]]))
        for vertex in sorted(inside):
            yield from declared.out_of(vertex)
            yield from (edge for edge in declared.into(vertex) if edge.start not in inside)

    def _count(self, joint: Edge, single: Edge) -> None:
        if condition := self._reads.evaluator.condition_of(single):
            self._edges[joint][condition] += 1

    def _add_edge(self, edge: Edge, conditions: Counter[Condition]) -> None:
        message = graph_pb2.Edge(to=edge.end, type=graph_pb2.EdgeType.Name(edge.type))
        setattr(message, "from", edge.start)
        message.declared = bool(edge.relationship)
        for health in sorted({each.health for each in conditions}):
            count = sum(count for each, count in conditions.items() if each.health is health)
            message.counts.add(state=graph_pb2.EdgeHealthState.Name(health), edge_count=count)
        if len(conditions) == 1:
            fill_health(message.health, *conditions)
        elif conditions:
            message.health.state = aggregate_health(message.counts)
            if times_ms := [each.since_ms for each in conditions if each.since_ms]:
                set_time(message.health.unreachable_since_time, min(times_ms))
        if self._add_vertex(edge.start) and self._add_vertex(edge.end) and self._fits(message):
            self.reply.edges.append(message)

    def _add_vertex(self, name: str) -> bool:
        if name in self.vertices:
            return True
        vertex = graph_pb2.Vertex()
        self._reads.fill_vertex(vertex, name)
        return self._put(vertex)

    def _put(self, vertex: graph_pb2.Vertex) -> bool:
        if fits := self._fits(vertex):
            self.vertices[vertex.name] = vertex
            self.reply.vertices.append(vertex)
        return fits

    def _fits(self, message: graph_pb2.Vertex | graph_pb2.Edge) -> bool:
        fits = self._budget.try_add(message)
        self.reply.truncated |= not fits
        return fits
