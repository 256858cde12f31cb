"""Validates a strategy's filters, sorts nodes into its waves, and finds the nodes that can start an update."""

import zlib
from collections.abc import Sequence
from itertools import repeat

import numpy as np
import numpy.typing as npt

from controller.fleet.assignment.redundancy_groups import REACHABLE_MODES
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.desired.change_rules import (
    DEFAULT_UPDATE_S,
    ConstraintLevel,
    check_levels,
    find_allowed_period,
    get_required_battery_pct,
    without_windows,
)
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES
from controller.readmodel.column_types import NEVER
from controller.readmodel.filter import build_rollout_filter
from controller.readmodel.snapshot import Snapshot, is_one_of
from federation.errors import InvalidField, InvalidWrite
from souverix.v1 import node_pb2
from souverix.v1.rollout_pb2 import RolloutStrategy

Rows = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


def check_strategy_filters(strategy: RolloutStrategy, field: str) -> None:
    """Validates the node filters of the strategy at the path `field`. Raises `InvalidField`."""
    for index, wave in enumerate(strategy.waves):
        check_filter(wave.node_filter, f"{field}.waves[{index}].node_filter")
    check_filter(strategy.condition, f"{field}.condition")


def check_filter(text: str, field: str) -> None:
    """Validates the node filter at the path `field`. Raises `InvalidField`."""
    try:
        build_rollout_filter(text, "")
    except InvalidWrite as error:
        raise InvalidField(field, f"is invalid: {error}") from error


class Waves:
    """The waves of the policy or job with the resource name `name`. Raises `InvalidWrite` for an invalid filter."""

    def __init__(self, name: str, strategy: RolloutStrategy) -> None:
        self._waves, self._salt = strategy.waves, zlib.crc32(name.encode())
        owner = name.split("/")[1]
        self._filters = [build_rollout_filter(wave.node_filter, owner) for wave in strategy.waves]
        self._hashed_rows = self._percentiles = np.empty(0, np.int64)

    def assign(self, snapshot: Snapshot, rows: Rows, *, uses_filters: bool = True) -> Rows:
        """Returns each node's wave index. If `uses_filters` is false, waves that have a filter are skipped."""
        waves = np.full(len(rows), len(self._waves))
        for index, wave in reversed(list(enumerate(self._waves))):
            if uses_filters or not wave.node_filter:
                in_wave = self._filters[index](snapshot, rows)
                if wave.percent:
                    in_wave = in_wave & (self._compute_percentiles(snapshot, rows) < wave.percent)
                waves[in_wave] = index
        return waves

    def _compute_percentiles(self, snapshot: Snapshot, rows: Rows) -> Rows:
        """Hashes each node ID to a number from 0 to 99, which is the same for every revision and on every
        controller.
        """
        if not np.array_equal(rows, self._hashed_rows):
            is_new = ~np.isin(rows, self._hashed_rows)
            ids = snapshot.columns.ids.column(rows[is_new]).tolist()
            by_row = np.empty(len(snapshot.columns), np.int64)
            by_row[self._hashed_rows] = self._percentiles
            by_row[rows[is_new]] = np.fromiter(map(zlib.crc32, ids, repeat(self._salt)), np.int64) % 100
            self._hashed_rows, self._percentiles = rows, by_row[rows]
        return self._percentiles


def is_reachable(snapshot: Snapshot, rows: Rows) -> Mask:
    """Returns a mask of the nodes that are connected and in service, and have reported at least once.

    Without a report, the controller could not check whether an update is safe or has succeeded.
    """
    reachable_mask = is_one_of(snapshot.column("mode", rows), REACHABLE_MODES)
    reachable_mask &= snapshot.column("report_ms", rows) != NEVER
    return reachable_mask & ~snapshot.in_stages(COMMAND_ONLY_STAGES, rows)


def is_permitted(
    snapshot: Snapshot,
    rows: Rows,
    levels: Sequence[ConstraintLevel],
    *,
    has_exception: bool,
    obeys_windows: bool = True,
    checks_conditions: bool = True,
) -> Mask:
    """Returns a mask of the nodes whose freezes and constraints allow an update now.

    Args:
        snapshot: The read model and the current time.
        rows: The nodes to check.
        levels: The freezes and constraints that the nodes inherit from their domains.
        has_exception: Whether to ignore the nodes' own constraints and check only `levels`.
        obeys_windows: Whether to check maintenance windows. Ignored if there is an exception.
        checks_conditions: Whether to check the required battery charge and connectivity.
    """
    if has_exception:
        return np.full(len(rows), not check_levels(levels, snapshot.now_ms).reasons)
    return _can_start_update(snapshot, rows, levels, obeys_windows=obeys_windows, checks_conditions=checks_conditions)


def _can_start_update(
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
    usual_s = snapshot.column("usual_update_s", rows)
    is_allowed: npt.NDArray[np.bool_] = np.where(usual_s, usual_s, DEFAULT_UPDATE_S) <= remaining_s[code_index]
    if checks_conditions:
        is_allowed &= snapshot.column("battery_pct", rows) >= min_battery_pct[code_index]
        is_allowed &= (snapshot.column("mode", rows) == Mode.LIVE) | ~needs_live[code_index]
    return is_allowed
