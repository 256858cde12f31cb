"""Tells a change of a node's gauges from a change of its state.

A *gauge* is a measurement with a numeric value: battery charge, link quality, a relay's counters, or a component value
that is a number. Other component values, such as a role or an expiry date, are state.
"""

import math
from copy import deepcopy
from typing import Final

from controller.fleet.twin.measurements import clear_measurements
from souverix.v1.node_pb2 import ActualState

#: A boot time that moves by this much indicates a reboot or a clock step. Agents use the same threshold.
MIN_BOOT_TIME_CHANGE_S: Final = 60


def has_same_state(earlier: ActualState, later: ActualState) -> bool:
    """Returns whether two reports differ at most in their gauges and in the time that has passed."""
    return _is_same_boot(earlier, later) and _without_gauges(earlier) == _without_gauges(later)


def is_repetition(earlier: ActualState, later: ActualState) -> bool:
    """Returns whether two reports differ only in their times."""
    return _without_times(earlier) == _without_times(later)


def _is_same_boot(earlier: ActualState, later: ActualState) -> bool:
    if not (earlier.runtime.HasField("uptime") or later.runtime.HasField("uptime")):
        return True
    added_uptime_s = later.runtime.uptime.seconds - earlier.runtime.uptime.seconds
    elapsed_s = later.report_time.seconds - earlier.report_time.seconds
    return added_uptime_s >= 0 and abs(elapsed_s - added_uptime_s) < MIN_BOOT_TIME_CHANGE_S


def _without_gauges(report: ActualState) -> ActualState:
    """Returns a report's state, which includes the names of its component values and the presence of a battery."""
    state = deepcopy(report)
    clear_measurements(state)
    state.runtime.battery_pct = int(report.runtime.HasField("battery_pct"))
    for component, reported in zip(state.components, report.components, strict=True):
        for name, value in reported.values.items():
            component.values[name] = "0" if _is_number(value) else value
    return state


def _without_times(report: ActualState) -> ActualState:
    values = deepcopy(report)
    values.ClearField("report_time")
    values.runtime.ClearField("last_heartbeat_time")
    values.runtime.ClearField("uptime")
    return values


def _is_number(value: str) -> bool:
    try:
        return math.isfinite(float(value))
    except ValueError:
        return False
