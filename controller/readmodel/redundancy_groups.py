"""Finds the members of redundancy groups, and evaluates their availability in bulk.

Nothing is indexed until a group is first looked up, so a fleet without groups pays nothing.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.assignment.record import OUTLINE_CACHE_SIZE, Assignment
from controller.fleet.assignment.redundancy_groups import (
    PERMITS,
    REACHABLE_MODES,
    SERVING_HEALTHS,
    GroupRule,
    Member,
    MemberFacts,
    find_group_rule,
    find_unavailability,
    read_permit,
)
from controller.fleet.assignment.states import BROKEN_PHASES, IN_PROGRESS
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES, LifecycleStage
from controller.fleet.twin.node import find_node
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Interner, NodeColumns
from controller.readmodel.snapshot import Snapshot, is_one_of
from federation.events.aspects import CHANGE_PERMIT, DOMAIN_SPEC, NODE_SPEC
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import node_pb2

Rows = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


class MemberStates(NamedTuple):
    """The states of many members."""

    #: The distinct states.
    members: list[Member]
    #: For each node, an index into `members`.
    indexes: Rows

    def select(self, predicate: Callable[[Member], bool]) -> Mask:
        """Returns a mask of the nodes whose state satisfies `predicate`."""
        return np.fromiter(map(predicate, self.members), np.bool_)[self.indexes]

    @property
    def is_unavailable(self) -> Mask:
        """A mask of the unavailable nodes."""
        return self.select(lambda member: member.why is not None)


class GroupIndex:
    """Indexes nodes by their grouping labels.

    `list_unread` returns the subjects of the nodes whose labels in `columns` may be out of date, or None while the
    columns are still being loaded.
    """

    def __init__(
        self, state: FederationState, columns: NodeColumns, list_unread: Callable[[], Iterable[str] | None]
    ) -> None:
        self._state, self._columns, self._list_unread = state, columns, list_unread
        #: Node IDs by label and value. Outdated entries are removed when they are looked up.
        self._nodes: dict[str, dict[str, set[str]]] = {}
        #: By label, its distinct values, and the code of its value for each code of the "labels" column.
        self._value_codes: dict[str, tuple[Interner[str], Rows]] = {}
        #: The interner of the "labels" column that `_value_codes` refers to.
        self._labels = columns.values["labels"]
        #: The domain and ID of each node that holds a permit, or None if they have not been read.
        self._permit_holders: set[tuple[str, str]] | None = None
        self._domains: dict[GroupRule, dict[str | None, set[str]]] = {}

    @property
    def is_ready(self) -> bool:
        """Whether `find_nodes` knows all nodes. No change may be admitted before it does."""
        return self._list_unread() is not None

    def on_commit(self, applied: AppliedCommit) -> None:
        """Indexes a commit at once, so that an admission never misses a member whose row has not been refreshed."""
        if self._domains and (applied.authority_changed or applied.select_keys(DOMAIN_SPEC)):
            self._domains.clear()
        if self._nodes:
            for key in applied.select_keys(NODE_SPEC):
                if spec := key.read(self._state):
                    self.add(key.subject.partition("/")[2], spec.labels.items())
        if applied.authority_changed:
            self._permit_holders = None  # The state may have been rebuilt.
        elif self._permit_holders is not None:
            for domain, subject, _ in applied.select_keys(CHANGE_PERMIT):
                self._index_permit(self._permit_holders, domain, subject)

    def add(self, node: str, labels: Iterable[tuple[str, str]]) -> None:
        """Records the labels of the node with the ID `node`."""
        for label, value in labels if self._nodes else ():
            if (nodes_by_value := self._nodes.get(label)) is not None:
                nodes_by_value.setdefault(value, set()).add(node)

    def find_nodes(self, label: str, value: str) -> list[str]:
        """Returns the sorted IDs of the nodes, in any domain, whose `label` has the given value."""
        if label not in self._nodes:
            self._index_label(label)
        nodes = self._nodes[label].get(value, set())
        nodes -= {node for node in nodes if self._read_labels(node).get(label) != value}
        return sorted(nodes)

    def find_known_nodes(self, label: str, value: str) -> list[str]:
        """Like `find_nodes`, but finds nothing until the index is ready. Never use it to admit a change."""
        return self.find_nodes(label, value) if self.is_ready else []

    def list_values(self, label: str, domains: set[str]) -> set[str]:
        """Returns the values of `label` on the nodes in `domains`. The index must be ready."""
        codes = np.unique(self.get_group_codes(label, np.flatnonzero(self._columns.in_domains(domains))))
        values = {self.get_group_names(label).values[code] for code in codes.tolist()}
        for subject in self._list_unread() or ():
            if (node := find_node(self._state, subject)) and node.placement.domain in domains:
                values.add(self._read_labels(subject.partition("/")[2]).get(label, ""))
        return values - {""}

    def find_domains(self, rule: GroupRule) -> dict[str | None, set[str]]:
        """Returns the domains to which a rule applies, by the ID of the controller that serves them."""
        if rule not in self._domains:
            tree, domains = self._state.authority, self._domains.setdefault(rule, {})
            for domain in tree.list_subtree(rule.domain):
                if find_group_rule(self._state, domain) == rule:
                    domains.setdefault(delivering_controller(tree, domain), set()).add(domain)
        return self._domains[rule]

    def find_members(self, snapshot: Snapshot, label: str, domains: set[str]) -> tuple[Rows, Rows]:
        """Returns the rows of the group members in `domains`, and their group codes (see `get_group_codes`)."""
        rows = np.flatnonzero(self._columns.in_domains(domains))
        codes = self.get_group_codes(label, rows)
        is_member = (codes > 0) & ~snapshot.in_stages((LifecycleStage.RETIRED,), rows)
        return rows[is_member], codes[is_member]

    def get_group_codes(self, label: str, rows: Rows) -> Rows:
        """Returns a code for each node's value of `label`, which is 0 if the node has none."""
        if self._labels is not self._columns.values["labels"]:
            self._labels = self._columns.values["labels"]
            # Callers may still have group codes, so those stay the same.
            for known_label, (names, _) in self._value_codes.items():
                self._value_codes[known_label] = names, np.empty(0, np.int64)
        names, codes = self._value_codes.get(label) or (Interner(""), np.empty(0, np.int64))
        if new_labels := self._labels.values[len(codes) :]:
            new_codes = [names.code(dict(labels).get(label, "")) for labels in new_labels]
            codes = np.concatenate([codes, np.array(new_codes, np.int64)])
            self._value_codes[label] = names, codes
        return codes[self._columns.column("labels", rows)]

    def get_group_names(self, label: str) -> Interner[str]:
        """Returns the group names that the results of `get_group_codes` stand for. Call that method first."""
        return self._value_codes[label][0]

    def read_members(self, snapshot: Snapshot, rows: Rows) -> MemberStates:
        """Applies `find_unavailability` to the nodes in `rows`, once for each distinct combination of facts."""
        columns = self._columns
        step_codes, step_indexes = np.unique(columns.column("steps", rows), return_inverse=True)
        outlines = [columns.values["steps"].values[code] for code in step_codes.tolist()]

        def has_step_in(states: frozenset[int]) -> Mask:
            has_step = (not states.isdisjoint(_list_step_states(outline)) for outline in outlines)
            return np.fromiter(has_step, np.bool_)[step_indexes]

        health = columns.column("health", rows)
        facts = {
            "has_reported": columns.column("report_ms", rows) != NEVER,
            "is_connected": is_one_of(columns.column("mode", rows), REACHABLE_MODES),
            "is_out_of_service": snapshot.in_stages(COMMAND_ONLY_STAGES, rows),
            "is_changing": has_step_in(IN_PROGRESS) | np.isin(rows, self._find_permit_rows()),
            "has_broken_step": has_step_in(BROKEN_PHASES),
            "has_failed": health == node_pb2.RUNTIME_HEALTH_FAILED,
            "has_serving_health": is_one_of(health, SERVING_HEALTHS),
        }
        activity_codes = columns.column("component_activity", rows)
        keys = activity_codes.astype(np.int64)
        for mask in facts.values():
            keys = keys << 1 | mask
        _, examples, indexes = np.unique(keys, return_index=True, return_inverse=True)
        members = []
        for example in examples:
            healths, is_updating, is_draining = columns.values["component_activity"].values[activity_codes[example]]
            flags = {name: bool(mask[example]) for name, mask in facts.items()}
            flags["is_changing"] |= is_updating
            why = find_unavailability(MemberFacts(**flags, is_draining=is_draining, component_healths=healths))
            members.append(Member(why, healths))
        return MemberStates(members, indexes)

    def _find_permit_rows(self) -> list[int]:
        if self._permit_holders is None:
            self._permit_holders = set()
            for domain, subject in self._state.iter_subjects_in_all_domains(PERMITS):
                self._index_permit(self._permit_holders, domain, subject)
        columns = self._columns
        domain_codes, domains = columns.column("domain"), columns.values["domain"].values
        return [
            row
            for domain, node in self._permit_holders
            # A permit stays behind when its node moves to another domain.
            if (row := columns.ids.find_row(node)) is not None and domains[domain_codes[row]] == domain
        ]

    def _index_permit(self, holders: set[tuple[str, str]], domain: str, subject: str) -> None:
        holder = domain, subject.partition("/")[2]
        if read_permit(self._state, *holder).HasField("grant_time"):
            holders.add(holder)
        else:
            holders.discard(holder)

    def _index_label(self, label: str) -> None:
        """Indexes the rows that have a label. Nodes that are read later are passed to `add`."""
        nodes_by_value = self._nodes[label] = {}
        rows = np.flatnonzero(self._columns.column("present"))
        codes = self.get_group_codes(label, rows)
        names, ids = self.get_group_names(label).values, self._columns.ids.column(rows[codes > 0])
        for node, code in zip(ids.tolist(), codes[codes > 0].tolist(), strict=True):
            nodes_by_value.setdefault(names[code], set()).add(node.decode())
        for subject in self._list_unread() or ():
            node = subject.partition("/")[2]
            self.add(node, self._read_labels(node).items())

    def _read_labels(self, node: str) -> dict[str, str]:
        located_node = find_node(self._state, f"nodes/{node}")
        if located_node is None:
            return {}
        spec = NODE_SPEC.read(self._state, located_node.placement.domain, located_node.subject)
        return dict(spec.labels) if spec else {}


@lru_cache(OUTLINE_CACHE_SIZE)
def _list_step_states(outline: bytes) -> tuple[int, ...]:
    return tuple(step.state for step in Assignment.FromString(outline).steps)
