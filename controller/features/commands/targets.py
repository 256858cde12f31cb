"""Selects the target nodes of a command by a filter, and tells what would become of the command."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import numpy as np
import numpy.typing as npt

from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.commands.targets import check_target_count
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    check_levels,
    find_allowed_period,
    inherited_constraints,
    inherited_freezes,
    required_battery_pct,
    without_windows,
)
from controller.fleet.facts import Facts
from controller.fleet.lifecycle.stages import ISOLATED, MAINTENANCE
from controller.fleet.lifecycle.transitions import ALLOWED_IN_ISOLATION
from controller.readmodel.filter import compile_filter
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from souverix.v1 import command_pb2, node_pb2


def matching_nodes(snapshot: Snapshot, domains: Collection[str], node_filter: str) -> list[str]:
    """Returns the ids of the nodes in some domains that match a filter.

    Raises `InvalidWrite` for a filter that cannot be read, and for too many nodes.
    """
    predicate = compile_filter(node_filter, for_change=True)
    rows = np.flatnonzero(snapshot.columns.in_domains(set(domains)) & predicate(snapshot, ALL_ROWS))
    check_target_count(len(rows))
    return [snapshot.columns.ids.id_of(row) for row in rows.tolist()]


def forecast(
    snapshot: Snapshot, facts: Facts, command: CommandForNodes
) -> command_pb2.TargetForecast:
    """Returns what would become of a command to some nodes of a domain."""
    domain, action = command.domain, command.action.WhichOneof("action")
    rows = snapshot.columns.ids.rows_of(command.nodes).astype(np.int64)
    isolated = snapshot.in_stages(ISOLATED, rows) & (action not in ALLOWED_IN_ISOLATION)
    linked = np.isin(snapshot.column("mode", rows), (Mode.LIVE, Mode.DELAYED)) & ~isolated
    ready = linked.copy()
    if command.obeys_constraints:
        ready &= may_be_updated(snapshot, rows, inherited_constraints(facts, domain))
    elif command.needs_permission:
        freezes = inherited_freezes(facts, domain, command.override_domain)
        ready &= not check_levels(freezes, snapshot.now_ms).reasons
    return command_pb2.TargetForecast(
        domain=domain,
        ready_count=int(ready.sum()),
        blocked_count=int((linked & ~ready).sum()),
        waiting_count=len(command.nodes) - int((linked | isolated).sum()),
        isolated_count=int(isolated.sum()),
        maintenance_count=int(snapshot.in_stages(MAINTENANCE, rows).sum()),
    )


def may_be_updated(
    snapshot: Snapshot,
    rows: npt.NDArray[np.int64],
    above: Sequence[ConstraintLevel],
    *,
    obeys_windows: bool = True,
) -> npt.NDArray[np.bool_]:
    """Tells for each node whether its constraints, and its domains, allow that an update begins now."""
    codes, code_index = np.unique(snapshot.column("constraints", rows), return_inverse=True)
    remaining_s, min_pct = np.zeros(len(codes)), np.zeros(len(codes))
    needs_live = np.zeros(len(codes), np.bool_)
    for number, code in enumerate(codes.tolist()):
        own = snapshot.columns.values["constraints"].values[code]
        levels = [*above, ConstraintLevel("", node_pb2.Constraints.FromString(own))]
        levels = levels if obeys_windows else without_windows(levels)
        span = find_allowed_period(levels, snapshot.now_ms)
        if span is not None and span.begin_ms <= snapshot.now_ms:
            remaining_s[number] = (span.end_ms - snapshot.now_ms) / 1000
        min_pct[number] = required_battery_pct(levels)
        needs_live[number] = any(level.constraints.requires_online for level in levels)
    allowed: npt.NDArray[np.bool_] = (
        snapshot.column("usual_update_s", rows) <= remaining_s[code_index]
    )
    allowed &= snapshot.column("battery_pct", rows) >= min_pct[code_index]
    allowed &= (snapshot.column("mode", rows) == Mode.LIVE) | ~needs_live[code_index]
    return allowed
