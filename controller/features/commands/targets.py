"""Selects a command's target nodes by filter, and forecasts the outcome for a dry run."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.targets import check_target_count
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    check_levels,
    find_allowed_period,
    get_inherited_constraints,
    get_inherited_freezes,
    get_required_battery_pct,
    without_windows,
)
from controller.fleet.lifecycle.stages import MAINTENANCE
from controller.fleet.lifecycle.transitions import get_rejecting_stages
from controller.fleet.state_view import StateView
from controller.readmodel.filter import compile_filter
from controller.readmodel.held_nodes import group_by_held_changes, select_held_rows
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from federation.errors import NotFound
from souverix.v1 import command_pb2, node_pb2


def find_matching_nodes(snapshot: Snapshot, domains: Collection[str], node_filter: str) -> list[str]:
    """Returns the IDs of the nodes in `domains` that match `node_filter`.

    Raises `InvalidWrite` if the filter is invalid or matches too many nodes.
    """
    predicate = compile_filter(node_filter, for_change=True)
    rows = np.flatnonzero(snapshot.columns.in_domains(set(domains)) & predicate(snapshot, ALL_ROWS))
    check_target_count(len(rows))
    return [snapshot.columns.ids.get_id(row) for row in rows.tolist()]


def find_held_targets(
    snapshot: Snapshot, nodes_by_domain: Mapping[str, Sequence[str]], backlog_changes: Mapping[str, str]
) -> tuple[dict[str, tuple[str, ...]], list[command_pb2.HeldChange]]:
    """Returns the held nodes among a command's targets by domain, and what lifting their holds would change.

    `backlog_changes` describes, by node ID, what a lift would release from an incomplete backlog.

    Raises `NotFound` if none of the nodes is held.
    """
    columns = snapshot.columns
    found_rows = (columns.ids.find_row(node) for nodes in nodes_by_domain.values() for node in nodes)
    rows = select_held_rows(columns, np.array([row for row in found_rows if row is not None], np.int64))
    groups = {
        description: list(map(columns.ids.get_id, group))
        for description, group in group_by_held_changes(columns, rows).items()
    }
    for node, description in backlog_changes.items():
        groups.setdefault(description, []).append(node)
    changes = [
        command_pb2.HeldChange(description=description, nodes=sorted(set(nodes)))
        for description, nodes in sorted(groups.items(), key=lambda group: -len(group[1]))
    ]
    if not changes:
        raise NotFound(
            "none of the selected nodes is known to be held",
            next_step="if their controller is disconnected or air-gapped, send the command to that controller",
        )
    held_nodes = {node for change in changes for node in change.nodes}
    targets = {domain: tuple(filter(held_nodes.__contains__, nodes)) for domain, nodes in nodes_by_domain.items()}
    return {domain: nodes for domain, nodes in targets.items() if nodes}, changes


def forecast_targets(snapshot: Snapshot, state_view: StateView, command: CommandForNodes) -> command_pb2.TargetForecast:
    """Counts how many of a command's targets in one domain are ready, blocked, offline or isolated."""
    domain = command.domain
    rows = snapshot.columns.ids.find_rows(command.nodes).astype(np.int64)
    is_isolated = snapshot.in_stages(get_rejecting_stages(command.action), rows)
    is_connected = np.isin(snapshot.column("mode", rows), (Mode.LIVE, Mode.DELAYED)) & ~is_isolated
    is_ready = is_connected.copy()
    if command.obeys_constraints:
        is_ready &= can_start_update(snapshot, rows, get_inherited_constraints(state_view, domain))
    elif command.needs_permission:
        freezes = get_inherited_freezes(state_view, domain, command.override_domain)
        is_ready &= not check_levels(freezes, snapshot.now_ms).reasons
    return command_pb2.TargetForecast(
        domain=domain,
        ready_count=int(is_ready.sum()),
        blocked_count=int((is_connected & ~is_ready).sum()),
        waiting_count=len(command.nodes) - int((is_connected | is_isolated).sum()),
        isolated_count=int(is_isolated.sum()),
        maintenance_count=int(snapshot.in_stages(MAINTENANCE, rows).sum()),
    )


def can_start_update(
    snapshot: Snapshot,
    rows: npt.NDArray[np.int64],
    inherited_levels: Sequence[ConstraintLevel],
    *,
    obeys_windows: bool = True,
    checks_conditions: bool = True,
) -> npt.NDArray[np.bool_]:
    """Returns a mask of the nodes whose own and inherited constraints allow an update to start now.

    Args:
        snapshot: The read model snapshot, which also provides the current time.
        rows: The snapshot rows of the nodes to check.
        inherited_levels: The constraints that the nodes inherit from their domain and its ancestors.
        obeys_windows: Whether maintenance windows apply.
        checks_conditions: Whether the required battery charge and connectivity apply.
    """
    codes, code_index = np.unique(snapshot.column("constraints", rows), return_inverse=True)
    remaining_s, min_battery_pct = np.zeros(len(codes)), np.zeros(len(codes))
    needs_live = np.zeros(len(codes), np.bool_)
    for index, code in enumerate(codes.tolist()):
        node_constraints = snapshot.columns.values["constraints"].values[code]
        levels = [*inherited_levels, ConstraintLevel("", node_pb2.Constraints.FromString(node_constraints))]
        levels = levels if obeys_windows else without_windows(levels)
        period = find_allowed_period(levels, snapshot.now_ms)
        if period is not None and period.start_ms <= snapshot.now_ms:
            remaining_s[index] = (period.end_ms - snapshot.now_ms) / 1000
        min_battery_pct[index] = get_required_battery_pct(levels)
        needs_live[index] = any(level.constraints.requires_online for level in levels)
    is_allowed: npt.NDArray[np.bool_] = snapshot.column("usual_update_s", rows) <= remaining_s[code_index]
    if checks_conditions:
        is_allowed &= snapshot.column("battery_pct", rows) >= min_battery_pct[code_index]
        is_allowed &= (snapshot.column("mode", rows) == Mode.LIVE) | ~needs_live[code_index]
    return is_allowed
