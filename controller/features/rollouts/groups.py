"""Finds the nodes whose redundancy group has no room for their next step.

The result comes from the read model, and decides which steps are proposed. Each step is checked again in its commit.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from controller.features.rollouts.waves import Mask, Rows, is_reachable
from controller.fleet.assignment.redundancy_groups import (
    Group,
    GroupRule,
    GroupStatus,
    find_blocking_group,
    find_group_rule,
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
        is_unavailable, is_change, may_be_serving, has_failed = index.find_unavailable(snapshot, rows)
        self._unavailable_rows = rows[is_unavailable]
        names = index.get_group_names(rule.label)
        limits = np.full(len(names), rule.max_unavailable)
        excepted_groups = get_excepted_groups(state_view, domain_rollout.domain, domain_rollout.name, snapshot.now_ms)
        limits[[0, *names.existing_codes(excepted_groups)]] = len(snapshot.columns) + 1

        def count_others(mask: Mask) -> Rows:
            counts: Rows = np.bincount(codes[mask], minlength=len(names))[codes] - mask
            return counts

        #: By group code, how many more members may become unavailable.
        self._room = limits - np.bincount(codes[is_unavailable], minlength=len(names))
        # This is `GroupStatus.allows_change` for all members at once.
        blocker_counts = np.where(has_failed, count_others(has_failed & is_change), count_others(is_unavailable))
        is_down = is_unavailable & ~may_be_serving
        self._blocked_rows = rows[(blocker_counts >= limits[codes]) & ~is_down]

    def is_unavailable(self, rows: Rows) -> Mask:
        """Returns a mask of the group members that already count as unavailable."""
        return np.isin(rows, self._unavailable_rows)

    def is_blocked(self, rows: Rows) -> Mask:
        """Returns a mask of the nodes that must wait for another member of their group."""
        return np.isin(rows, self._blocked_rows)

    def is_surplus(self, rows: Rows) -> Mask:
        """Returns a mask of the nodes for which no room is left if `rows`, none of them blocked, start in order."""
        codes = np.where(self.is_unavailable(rows), 0, self._index.get_group_codes(self._label, rows))
        order = np.argsort(codes, kind="stable")
        ranks = np.empty(len(rows), np.int64)
        ranks[order] = np.arange(len(rows)) - np.searchsorted(codes[order], codes[order])
        mask: Mask = ranks >= self._room[codes]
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
        has_failed &= is_reachable(snapshot, rows) & ~snapshot.column("is_changing", rows)
        earliest_waves = np.full(len(self._room), waves.max())
        np.minimum.at(earliest_waves, codes, waves)
        return np.where(has_failed, earliest_waves[codes], waves)


def find_group_blocking_rollout(
    state_view: StateView, index: GroupIndex, domain_rollout: DomainRollout, node: str, now_ms: int
) -> GroupStatus | None:
    """Returns the status of a node's redundancy group if the group keeps a domain rollout from changing the node, or
    else None.

    Unlike `GroupLimits`, this reads the members' records, so the result is exact.
    """
    excepted_groups = get_excepted_groups(state_view, domain_rollout.domain, domain_rollout.name, now_ms)
    return find_blocking_group(state_view, index.find_nodes, domain_rollout.domain, node, excepted_groups)


def group_warnings(
    state_view: StateView, index: GroupIndex, snapshot: Snapshot, name: str, rows: Rows
) -> Iterator[str]:
    """Yields a warning for each group in which the policy or job `name` would wait for a member that is down.

    `rows` are the nodes that would be changed.
    """
    if not index.is_ready:
        return
    _, owner, subject = name.split("/", 2)
    columns, groups = snapshot.columns, set[Group]()
    for row in _find_partners_of_down_members(state_view, index, snapshot, rows)[:MAX_PLANNED_NODES]:
        node = columns.ids.get_id(row)
        domain_rollout = DomainRollout(columns.values["domain"].values[columns.column("domain")[row]], owner, subject)
        status = find_group_blocking_rollout(state_view, index, domain_rollout, node, snapshot.now_ms)
        if status is None or status.group in groups:
            continue
        if len(groups) == MAX_GROUP_WARNINGS:
            yield "more redundancy groups block nodes"
            return
        groups.add(status.group)
        yield f"{node} would wait, because {status.describe(state_view, owner)}"


def _find_partners_of_down_members(
    state_view: StateView, index: GroupIndex, snapshot: Snapshot, rows: Rows
) -> list[int]:
    """Returns the available nodes in `rows` whose group is full of members that will not return without help."""
    domains, partners = snapshot.columns.values["domain"].values, list[int]()
    rules = {
        find_group_rule(state_view, domains[code])
        for code in np.unique(snapshot.columns.column("domain", rows)).tolist()
    }
    for rule in sorted(rule for rule in rules if rule is not None):
        rule_domains = set[str]().union(*index.find_domains(rule).values())
        members, codes = index.find_members(snapshot, rule.label, rule_domains)
        masks = index.find_unavailable(snapshot, members)
        counts = np.bincount(codes, weights=masks.is_unavailable & ~masks.is_change)
        is_partner = (counts[codes] >= rule.max_unavailable) & ~masks.is_unavailable
        partners += np.intersect1d(members[is_partner], rows).tolist()
    return partners
