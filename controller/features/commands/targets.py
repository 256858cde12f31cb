"""Selects a command's target nodes by filter, and forecasts the outcome for a dry run."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.targets import check_target_count
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.gate.changes import describe_command
from controller.fleet.gate.rules import Gate
from controller.fleet.lifecycle.stages import MAINTENANCE
from controller.fleet.lifecycle.transitions import get_rejecting_stages
from controller.fleet.state_view import StateView
from controller.readmodel.filter import compile_filter
from controller.readmodel.filter_checks import check_filter_values
from controller.readmodel.held_nodes import group_by_held_changes, select_held_rows
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import NotFound
from souverix.v1 import command_pb2


def find_matching_nodes(snapshot: Snapshot, domains: Collection[str], node_filter: str) -> list[str]:
    """Returns the IDs of the nodes in `domains` that match `node_filter`.

    Raises `InvalidWrite` if the filter is invalid or matches too many nodes.
    """
    predicate = compile_filter(node_filter, for_change=True)
    check_filter_values(node_filter)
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


async def forecast_targets(
    snapshot: Snapshot, state_view: StateView, gate: Gate, command: CommandForNodes
) -> command_pb2.TargetForecast:
    """Counts how many of a command's targets in one domain are ready, blocked, offline or isolated.

    A ready target takes a place in its redundancy group. A group can span domains, so they must share `gate`.
    """
    domain = command.domain
    rows = snapshot.columns.ids.find_rows(command.nodes).astype(np.int64)
    is_isolated = snapshot.in_stages(get_rejecting_stages(command.action), rows)
    is_connected = np.isin(snapshot.column("mode", rows), (Mode.LIVE, Mode.DELAYED)) & ~is_isolated
    is_ready = is_connected.copy()
    assignments = Assignments(state_view, domain)
    async for index in iter_in_slices(np.flatnonzero(is_connected).tolist() if command.needs_permission else ()):
        node_id = snapshot.columns.ids.get_id(int(rows[index]))
        node = assignments.read_node(f"nodes/{node_id}")
        is_ready[index] = not gate.find_waits(node, describe_command(node, command))
        if is_ready[index]:
            gate.groups.assume_changing(node_id)
    return command_pb2.TargetForecast(
        domain=domain,
        ready_count=int(is_ready.sum()),
        blocked_count=int((is_connected & ~is_ready).sum()),
        waiting_count=len(command.nodes) - int((is_connected | is_isolated).sum()),
        isolated_count=int(is_isolated.sum()),
        maintenance_count=int(snapshot.in_stages(MAINTENANCE, rows).sum()),
    )
