"""Finds the nodes whose redundancy group has no room for their next step.

The result comes from the read model, and decides which steps are proposed. Each step is checked again in its commit.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import numpy as np

from controller.features.rollouts.waves import Mask, Rows, is_reachable
from controller.fleet.assignment.redundancy_groups import (
    Group,
    GroupRule,
    GroupWait,
    Touched,
    find_group_rule,
    find_group_wait,
)
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.exceptions import get_excepted_groups
from controller.fleet.state_view import StateView, get_authority_table
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot
from souverix.v1 import node_pb2

#: The maximum number of nodes whose group a plan reads from the log, and of groups that it warns about.
MAX_PLANNED_NODES: Final = 64
MAX_GROUP_WARNINGS: Final = 8


class GroupLimits:
    """The redundancy groups that restrict a domain rollout, at the time of `snapshot`. `rule` is the rule of the domain
    rollout's domain.
    """

    def __init__(
        self,
        state_view: StateView,
        index: GroupIndex,
        snapshot: Snapshot,
        domain_rollout: DomainRollout,
        rule: GroupRule,
    ) -> None:
        self._index, self._snapshot, self._label = index, snapshot, rule.label
        controller = delivering_controller(get_authority_table(state_view), domain_rollout.domain)
        domains = index.find_domains(rule).get(controller, set())
        rows, codes = index.find_members(snapshot, rule.label, domains)
        self._rows, self._codes, self._states = rows, codes, index.read_members(snapshot, rows)
        self._unavailable_rows = rows[self._states.is_unavailable]
        names = index.get_group_names(rule.label)
        #: By group code, how many members may be unavailable.
        self._limits = limits = np.full(len(names), rule.max_unavailable)
        excepted_groups = get_excepted_groups(state_view, domain_rollout.domain, domain_rollout.name, snapshot.now_ms)
        limits[[0, *names.existing_codes(excepted_groups)]] = len(snapshot.columns) + 1

    def is_unavailable(self, rows: Rows) -> Mask:
        """Returns a mask of the group members that already count as unavailable."""
        return np.isin(rows, self._unavailable_rows)

    def find_room(self, rows: Rows, changes: Sequence[Touched], change_indexes: Rows) -> Rows:
        """Returns how many more members each node's group can spare, which is positive if the node may be changed.

        This is `GroupStatus.find_wait` for many nodes at once. `change_indexes` selects each node's entry in `changes`.
        """
        room = self._limits[self._index.get_group_codes(self._label, rows)]
        if not len(self._unavailable_rows):
            return room
        _, indexes, positions = np.intersect1d(rows, self._rows, assume_unique=True, return_indices=True)
        states = self._states
        keys = states.indexes[positions] * len(changes) + change_indexes[indexes]
        for key in np.unique(keys).tolist():
            own, touched = states.members[key // len(changes)], changes[key % len(changes)]
            if (is_blocker := states.select(partial(own.waits_for, touched=touched))).any():
                counts = np.bincount(self._codes[is_blocker], minlength=len(self._limits))
                selected = positions[is_selected := keys == key]
                room[indexes[is_selected]] -= counts[self._codes[selected]] - is_blocker[selected]
        return room

    def is_surplus(self, rows: Rows, room: Rows) -> Mask:
        """Returns a mask of the nodes for which no room is left if `rows`, none of them blocked, start in order.

        `room` is the result of `find_room` for them.
        """
        codes = np.where(self.is_unavailable(rows), 0, self._index.get_group_codes(self._label, rows))
        order = np.argsort(codes, kind="stable")
        ranks = np.empty(len(rows), np.int64)
        ranks[order] = np.arange(len(rows)) - np.searchsorted(codes[order], codes[order])
        mask: Mask = (ranks >= room) & (codes > 0)
        return mask

    def advance_failed_members(self, rows: Rows, waves: Rows) -> Rows:
        """Returns `waves` with each failed member moved to the earliest wave of its group.

        Otherwise, a member in the first wave would wait for its failed partner, and the partner for the first wave.
        """
        snapshot, codes = self._snapshot, self._index.get_group_codes(self._label, rows)
        has_failed = (codes > 0) & (snapshot.column("health", rows) == node_pb2.RUNTIME_HEALTH_FAILED)
        if not has_failed.any():
            return waves
        # A node is also down for a moment during every ordinary restart.
        activities = snapshot.columns.values["component_activity"].values
        is_changing = np.array([activity.is_changing for activity in activities])
        has_failed &= is_reachable(snapshot, rows) & ~is_changing[snapshot.column("component_activity", rows)]
        earliest_waves = np.full(len(self._limits), waves.max())
        np.minimum.at(earliest_waves, codes, waves)
        return np.where(has_failed, earliest_waves[codes], waves)


def find_rollout_group_wait(
    state_view: StateView, index: GroupIndex, domain_rollout: DomainRollout, node: str, touched: Touched, now_ms: int
) -> GroupWait | None:
    """Returns why a node's redundancy group keeps a domain rollout from touching some components, or None.

    Unlike `GroupLimits`, this reads the members' records, so the result is exact.
    """
    excepted_groups = get_excepted_groups(state_view, domain_rollout.domain, domain_rollout.name, now_ms)
    return find_group_wait(state_view, index.find_nodes, domain_rollout.domain, node, touched, excepted_groups)


def group_warnings(
    state_view: StateView, index: GroupIndex, snapshot: Snapshot, name: str, rows: Rows, touched: Touched
) -> Iterator[str]:
    """Yields a warning for each group in which the policy or job `name` would wait for a member that is down.

    `rows` are the nodes that would be changed, and `touched` are the components that the change may touch.
    """
    if not index.is_ready:
        return
    _, owner, subject = name.split("/", 2)
    columns, groups = snapshot.columns, set[Group]()
    for row in _find_partners_of_down_members(state_view, index, snapshot, rows)[:MAX_PLANNED_NODES]:
        node = columns.ids.get_id(row)
        domain_rollout = DomainRollout(columns.values["domain"].values[columns.column("domain")[row]], owner, subject)
        wait = find_rollout_group_wait(state_view, index, domain_rollout, node, touched, snapshot.now_ms)
        if wait is None or wait.group in groups:
            continue
        if len(groups) == MAX_GROUP_WARNINGS:
            yield "more redundancy groups block nodes"
            return
        groups.add(wait.group)
        yield f"{node} would wait, because {wait.describe(state_view, owner)}"


def _find_partners_of_down_members(
    state_view: StateView, index: GroupIndex, snapshot: Snapshot, rows: Rows
) -> list[int]:
    """Returns the nodes in `rows` whose group is full of other members that will not return without help."""
    domains, partners = snapshot.columns.values["domain"].values, list[int]()
    rules = {
        find_group_rule(state_view, domains[code])
        for code in np.unique(snapshot.columns.column("domain", rows)).tolist()
    }
    for rule in sorted(rule for rule in rules if rule is not None):
        rule_domains = set[str]().union(*index.find_domains(rule).values())
        members, codes = index.find_members(snapshot, rule.label, rule_domains)
        states = index.read_members(snapshot, members)
        is_down = states.select(lambda member: member.why is not None and not member.why.is_change)
        is_present = states.select(lambda member: member.why is None or member.why.is_present)
        is_partner = (np.bincount(codes, weights=is_down)[codes] - is_down >= rule.max_unavailable) & is_present
        partners += np.intersect1d(members[is_partner], rows).tolist()
    return partners
