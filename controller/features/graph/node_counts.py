"""Counts the nodes behind the vertices of an outline. It reads only the columnar node table."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np

from controller.fleet.twin.component_views import get_component_version
from controller.fleet.twin.last_known import DRIFT_PROBLEMS
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column
from controller.readmodel.domain_summaries import fill_distribution
from controller.readmodel.row_groups import Rows
from controller.readmodel.snapshot import Snapshot, is_one_of
from souverix.v1 import graph_pb2, node_pb2

#: The number of members that an expanded node group lists.
MAX_MEMBERS: Final = 48


class _NodeSet:
    """A set of nodes that is cheap to count, both by row and by domain code."""

    def __init__(self, snapshot: Snapshot, rows: Rows) -> None:
        self.by_row = np.zeros(len(snapshot.columns), np.bool_)
        self.by_row[rows] = True
        self.by_domain = np.bincount(snapshot.column("domain", rows), minlength=len(snapshot.columns.values["domain"]))


class NodeCounter:
    """Fills in the node counts of vertices.

    Args:
        snapshot: The node table.
        matching: The rows that match the request's `match_filter`, if it has one.
        rollout: The rows in each state of the request's rollout, if those are known.
    """

    def __init__(self, snapshot: Snapshot, matching: Rows | None, rollout: Mapping[str, Rows] | None) -> None:
        self._snapshot, self._columns = snapshot, snapshot.columns
        self._matching = None if matching is None else _NodeSet(snapshot, matching)
        self._rollout = (
            None if rollout is None else {state: _NodeSet(snapshot, rows) for state, rows in rollout.items()}
        )

    def fill_domains(self, vertex: graph_pb2.Vertex, domains: Sequence[str]) -> None:
        """Fills in the vertex of a domain or domain group, which stands for all nodes in `domains`."""
        codes = self._columns.values["domain"].existing_codes(domains)
        self._fill_requested_counts(vertex, lambda nodes: nodes.by_domain[codes])

    def fill_nodes(self, vertex: graph_pb2.Vertex, rows: Rows) -> None:
        """Fills in the vertex of a node group, or of a single node."""
        self._fill_requested_counts(vertex, lambda nodes: nodes.by_row[rows])
        counts = vertex.group if vertex.HasField("group") else vertex.node
        counts.node_count = len(rows)
        if not counts.modes:
            for mode, count in self._count("mode", rows):
                counts.modes.add(mode=mode, node_count=count)
        for mode, count in self._count("last_known_mode", rows):
            if mode:
                counts.last_known_modes.add(mode=mode, node_count=count)
        for health, count in self._count("current_health", rows):
            counts.healths.add(health=health, node_count=count)
            if health == node_pb2.RUNTIME_HEALTH_FAILED:
                counts.failed_node_count = count
        for state, count in self._count("current_drift_state", rows):
            counts.drift_states.add(state=state, node_count=count)
        for state, count in self._count("drift_state", self._select_last_known_drift(rows)):
            counts.last_known_drift_states.add(state=state, node_count=count)
        releases, versions = self._columns.values["release"].values, Counter[str]()
        for code, count in self._count("release", rows):
            versions[get_component_version(releases[code][0])] += count
        fill_distribution(counts.versions, versions)

    def add_members(self, group: graph_pb2.Vertex, rows: Rows, revealed: Collection[int]) -> None:
        """Lists a group's nodes. If there are too many, prefers the `revealed` rows and then the most urgent."""
        if len(rows) > MAX_MEMBERS:
            urgencies = self._snapshot.column("urgency", rows)
            order = np.lexsort((-rows, urgencies, is_one_of(rows, list(revealed))))
            rows = rows[order[-MAX_MEMBERS:]]
        for name, row in sorted(zip(self._columns.subjects(rows), rows.tolist(), strict=True)):
            member = group.group.members.add(name=name, kind=graph_pb2.VERTEX_KIND_NODE, domain=group.domain)
            if group.HasField("unreachable_since_time"):
                member.unreachable_since_time.CopyFrom(group.unreachable_since_time)
            self.fill_nodes(member, np.array([row]))

    def _select_last_known_drift(self, rows: Rows) -> Rows:
        """Returns the rows whose drift state is known, but not current."""
        column = self._snapshot.column
        states = column("drift_state", rows)
        is_outdated_problem = is_one_of(states, DRIFT_PROBLEMS) & (column("last_known_ms", rows) != NEVER)
        selected: Rows = rows[is_outdated_problem | (states != column("current_drift_state", rows))]
        return selected

    def _count(self, column: str, rows: Rows) -> Iterator[tuple[Any, int]]:
        """Yields each value of an enum or interned column that occurs in `rows`, with its node count."""
        counts = np.bincount(self._snapshot.column(column, rows))
        return ((value, int(counts[value])) for value in counts.nonzero()[0].tolist())

    def _fill_requested_counts(self, vertex: graph_pb2.Vertex, select: Callable[[_NodeSet], Column]) -> None:
        if self._matching is not None:
            vertex.matching_node_count = int(select(self._matching).sum())
        if self._rollout is not None:
            vertex.rollout.SetInParent()
            for state, nodes in self._rollout.items():
                setattr(vertex.rollout, state, int(select(nodes).sum()))
