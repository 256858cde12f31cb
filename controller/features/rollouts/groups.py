"""Finds the nodes whose redundancy group has no room for their next step.

The result comes from the read model, and decides which steps are proposed. Each step is checked again in its commit.
"""

from __future__ import annotations

import numpy as np

from controller.features.rollouts.waves import Mask, Rows, is_reachable
from controller.fleet.assignment.redundancy_groups import (
    GroupRule,
    GroupStatus,
    find_group,
    find_group_rule,
    read_group_status,
)
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.rollouts.exceptions import get_excepted_groups
from controller.fleet.rollouts.runs import DomainRun
from controller.fleet.state_view import StateView, get_authority_table
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot
from souverix.v1 import node_pb2


class GroupLimits:
    """The redundancy groups that restrict a run, at the time of `snapshot`. `rule` is the rule of the run's domain."""

    def __init__(
        self,
        state_view: StateView,
        index: GroupIndex,
        snapshot: Snapshot,
        run: DomainRun,
        rule: GroupRule,
    ) -> None:
        self._index, self._snapshot, self._label = index, snapshot, rule.label
        controller = delivering_controller(get_authority_table(state_view), run.domain)
        domains = index.find_domains(rule).get(controller, set())
        rows, codes = index.find_members(snapshot, rule.label, domains)
        is_unavailable, may_be_serving = index.find_unavailable(snapshot, rows)
        self._unavailable_rows, self._unknown_rows = rows[is_unavailable], rows[may_be_serving]
        names = index.get_group_names(rule.label)
        #: By group code, how many more members may become unavailable.
        self._room = rule.max_unavailable - np.bincount(codes[is_unavailable], minlength=len(names))
        excepted_groups = get_excepted_groups(state_view, run.domain, run.name, snapshot.now_ms)
        self._room[[0, *names.existing_codes(excepted_groups)]] = len(snapshot.columns)

    def is_unavailable(self, rows: Rows) -> Mask:
        """Returns a mask of the group members that already count as unavailable."""
        return np.isin(rows, self._unavailable_rows)

    def is_blocked(self, rows: Rows) -> Mask:
        """Returns a mask of the nodes that must wait for another member of their group."""
        room = self._room[self._index.get_group_codes(self._label, rows)]
        is_unknown = np.isin(rows, self._unknown_rows)
        return np.where(is_unknown, room < 0, (room <= 0) & ~self.is_unavailable(rows))

    def is_surplus(self, rows: Rows) -> Mask:
        """Returns a mask of the nodes for which no room is left if `rows`, none of them blocked, start in order."""
        codes = np.where(
            self.is_unavailable(rows), 0, self._index.get_group_codes(self._label, rows)
        )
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
        has_failed = (codes > 0) & (
            snapshot.column("health", rows) == node_pb2.RUNTIME_HEALTH_FAILED
        )
        if not has_failed.any():
            return waves
        # A node is also down for a moment during every ordinary restart.
        has_failed &= is_reachable(snapshot, rows) & ~snapshot.column("is_changing", rows)
        earliest_waves = np.full(len(self._room), waves.max())
        np.minimum.at(earliest_waves, codes, waves)
        return np.where(has_failed, earliest_waves[codes], waves)


def find_blocking_group(
    state_view: StateView, index: GroupIndex, run: DomainRun, node: str, now_ms: int
) -> GroupStatus | None:
    """Returns the status of a node's redundancy group if the group keeps a run from changing the node, or else None.

    Unlike `GroupLimits`, this reads the members' records, so the result is exact.
    """
    group = find_group(state_view, find_group_rule(state_view, run.domain), run.domain, node)
    if group is None or group.name in get_excepted_groups(state_view, run.domain, run.name, now_ms):
        return None
    status = read_group_status(state_view, group, index.find_nodes)
    return None if status.allows_change(node) else status
