"""Builds the response to a GetGroupedGraph request that has an outline. Only visible domains are read in full."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from controller.features.graph.grouped import GROUPS, GroupedGraph, NodeGroupKey
from controller.features.graph.grouped_impact import add_impacts
from controller.features.graph.node_counts import NodeCounter
from controller.features.graph.outline import DOMAIN_GROUPS, Entry, Outline, OutlineChoices
from controller.features.graph.reads import GraphReader
from controller.features.graph.statuses import find_statuses
from controller.features.graph.sync_links import PeerFinder, describe_sync_link
from controller.fleet.graph.vertices import CONTROLLERS, DOMAINS, NODES, make_vertex_name, parse_vertex_id
from controller.fleet.state_view import get_authority_table, set_time
from controller.readmodel.domain_summaries import DomainSummaries
from controller.readmodel.row_groups import Rows, split_rows
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.rpc.graph_sources import ReadsDomains
from controller.rpc.selection import NodeSelection, compile_node_filter
from federation.errors import InvalidField
from souverix.v1 import graph_pb2

#: Maximum number of names in each field of an outline.
MAX_NAMES: Final = 64

#: Node groups up to this size list their members by default, until the response has `MAX_DEFAULT_MEMBERS`.
MAX_SMALL_GROUP: Final = 24
MAX_DEFAULT_MEMBERS: Final = 200


def check_outline(request: graph_pb2.GetGroupedGraphRequest) -> None:
    """Raises `InvalidField` if a request's outline is too large, or does not fit its other fields."""
    for field in ("rollout", "match_filter"):
        if getattr(request, field) and not request.HasField("outline"):
            raise InvalidField(field, "requires an outline")
    if request.node_filter and request.HasField("outline"):
        raise InvalidField("node_filter", "cannot be combined with an outline; use match_filter")
    for descriptor, names in request.outline.ListFields():
        if len(names) > MAX_NAMES:
            raise InvalidField(f"outline.{descriptor.name}", f"must have at most {MAX_NAMES} values")


@dataclass(frozen=True, slots=True)
class OutlinedGraph:
    """The inputs of one response, all as of the same time."""

    request: graph_pb2.GetGroupedGraphRequest
    reader: GraphReader
    nodes: NodeSelection
    domain_reader: ReadsDomains
    summaries: DomainSummaries
    find_peer: PeerFinder
    #: The node rows in each state of the requested rollout, if those are known.
    rollout: Mapping[str, Rows] | None

    def build(self, domains: Sequence[str]) -> graph_pb2.GetGroupedGraphResponse:
        """Returns the outline of `domains`. Raises `InvalidWrite` if the request's `match_filter` is invalid."""
        counter, outline = self._create_counter(domains), self._choose_outline(domains)
        expanded = {domain for domain, entry in outline.listed.items() if entry.is_expanded}
        graph = GroupedGraph(self.reader, self.nodes, domains, outline, expanded | self._find_controlled_domains())
        add_impacts(graph, self.request.failing_vertex)
        self._add_hidden_controller_impacts(graph, outline)
        graph.reply.truncated |= outline.is_truncated
        for entry in outline.entries:
            message = self._describe_entry(entry, outline)
            if message is None or entry.name not in graph.vertices:
                continue
            if not graph.try_reserve(message):
                break
            graph.reply.entries.append(message)
            counter.fill_domains(graph.vertices[entry.name], outline.list_subtrees(entry))
        self._fill_nodes(graph, counter, expanded)
        return graph.reply

    def _choose_outline(self, domains: Sequence[str]) -> Outline:
        root, table = self.request.domain, get_authority_table(self.nodes.state_view)
        parents = {
            domain: record.parent
            for domain in domains
            if domain != root and (record := table.get_record(domain)) is not None
        }
        lagging = map(table.find_domain_served_by, self.reader.evaluator.catching_up)
        statuses = find_statuses(root, parents, self.summaries, filter(None, lagging))
        choices = self.request.outline
        expanded, pinned = set(choices.expanded), set[str]()
        for name in (*choices.expanded, *choices.revealed):
            path = table.get_path(self._find_domain(name)) or ()
            is_domain_itself = name.partition("/")[0] in (DOMAINS, CONTROLLERS)
            containers = path[:-1] if is_domain_itself else path
            expanded.update(make_vertex_name(DOMAINS, domain) for domain in containers)
            pinned.update(path)
        return Outline(root, parents, statuses, OutlineChoices(expanded, choices.collapsed, pinned))

    def _find_domain(self, vertex: str) -> str:
        """Returns the domain that a vertex is or belongs to, or an empty string if unknown."""
        collection, _, rest = vertex.partition("/")
        if collection in (DOMAINS, DOMAIN_GROUPS, GROUPS):
            return rest.partition("/")[0]
        is_located = collection in (NODES, CONTROLLERS)
        return self.reader.topology.vertex_domain(vertex) if is_located else ""

    def _find_controlled_domains(self) -> frozenset[str]:
        """Returns the domains whose nodes can lose their uplink with the failing vertex, even if they are hidden."""
        vertex = self.request.failing_vertex
        if vertex.partition("/")[0] not in (NODES, CONTROLLERS):
            return frozenset()
        _, controller = self.reader.topology.serving_controller(self._find_domain(vertex))
        return get_authority_table(self.nodes.state_view).find_domains_represented_by(controller)

    def _add_hidden_controller_impacts(self, graph: GroupedGraph, outline: Outline) -> None:
        """Adds an impact for each collapsed entry that hides child controllers of a failing controller."""
        vertex, control = self.request.failing_vertex, graph_pb2.EDGE_TYPE_CONTROL
        if not (vertex.startswith(f"{CONTROLLERS}/") and graph.covers(vertex)):
            return
        served = self._find_controlled_domains()
        children = {child for domain in served for child in outline.children.get(domain, ())}
        hidden = children.difference(served, outline.listed)
        names = {graph.find_visible(make_vertex_name(DOMAINS, domain)) for domain in hidden}
        names -= {impact.vertex for impact in graph.reply.impacts if impact.edge_type == control}
        for name in sorted(names):
            graph.reply.impacts.add(vertex=name, edge_type=control)

    def _create_counter(self, domains: Sequence[str]) -> NodeCounter:
        snapshot = Snapshot.from_freshness(self.nodes.columns, self.nodes.freshness, domains)
        matches = compile_node_filter(self.request, "match_filter")
        matching = np.flatnonzero(matches(snapshot, ALL_ROWS) & self.nodes.mask) if matches else None
        return NodeCounter(snapshot, matching, self.rollout)

    def _describe_entry(self, entry: Entry, outline: Outline) -> graph_pb2.OutlineEntry | None:
        """Returns an entry's message, or None if its domain was deleted during the request."""
        message = graph_pb2.OutlineEntry(
            vertex=entry.name,
            container=entry.container,
            expanded=entry.is_expanded,
            status=graph_pb2.DomainStatus.Name(entry.status),
        )
        if entry.is_group:
            message.group.CopyFrom(self._describe_group(entry, outline))
            return message
        if (domain := self.domain_reader.read(entry.domains[0])) is None:
            return None
        message.domain.CopyFrom(domain)
        message.child_count = len(outline.children.get(domain.id, ()))
        link = describe_sync_link(domain.authority.record, self.reader.evaluator, self.find_peer)
        if link is not None:
            message.link.CopyFrom(link)
        return message

    def _describe_group(self, entry: Entry, outline: Outline) -> graph_pb2.DomainGroup:
        parent, domains = outline.parents[entry.domains[0]], outline.list_subtrees(entry)
        group = graph_pb2.DomainGroup(
            parent=parent,
            domain_count=len(entry.domains),
            first_domain=entry.domains[0],
            last_domain=entry.domains[-1],
            summary=self.summaries.for_descendants(parent, domains),
        )
        if group.summary.unreachable_domain_count:
            since_ms = self.summaries.freshness.unreachable_domains(domains)
            set_time(group.unreachable_since_time, min(since_ms.values()))
        return group

    def _fill_nodes(self, graph: GroupedGraph, counter: NodeCounter, domains: set[str]) -> None:
        """Adds counts to the relays and node groups of `domains`, and members to the expanded groups."""
        choices = self.request.outline
        revealed = [name for name in choices.revealed if name.startswith(f"{NODES}/") and self.nodes.has(name)]
        revealed_rows = self.nodes.columns.ids.find_rows([*map(parse_vertex_id, revealed)]).tolist()
        expanded = {*choices.expanded, *map(graph.resolve_vertex, revealed)}
        default_members_left = MAX_DEFAULT_MEMBERS
        for name, rows in self._iter_rows_by_vertex(graph, domains):
            if (vertex := graph.vertices.get(name)) is None:
                continue
            counter.fill_nodes(vertex, rows)
            if vertex.HasField("group"):
                if is_default := len(rows) <= min(MAX_SMALL_GROUP, default_members_left):
                    default_members_left -= len(rows)
                if (is_default or name in expanded) and name not in choices.collapsed:
                    counter.add_members(vertex, rows, revealed_rows)
            if not graph.try_reserve(vertex):
                return

    def _iter_rows_by_vertex(self, graph: GroupedGraph, domains: set[str]) -> Iterator[tuple[str, Rows]]:
        """Yields the name and the rows of each relay and node group in `domains`."""
        columns = self.nodes.columns
        relays, others = graph.find_rows(domains)
        yield from zip(columns.subjects(relays), relays.reshape(-1, 1), strict=True)
        keys = [columns.column(name, others) for name in reversed(NodeGroupKey._fields)]
        for rows in split_rows(others, *keys):
            yield NodeGroupKey.from_row(columns, int(rows[0])).name, rows
