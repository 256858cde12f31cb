"""Detects time-based connectivity changes: lost links, overdue or prolonged scheduled connections, long silences, and
sustained latency changes.

The functions operate on the columns of `controller.fleet.connectivity.table`.
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.spectrum import LinkEvidence, Mode, Thresholds

Columns = Mapping[str, npt.NDArray[Any]]
Mask = npt.NDArray[np.bool_]

#: Round trips that a node behind a relay needs to connect. Covers TCP, TLS, the relay's hello and buffered reports, the
#: node's hello, proof and first response, and a margin for transfer time.
CONNECT_ROUND_TRIPS = 10

#: Upper limit on the estimated connection time, which is based on a round-trip time that the node reports itself.
MAX_CONNECT_S = 120.0


def estimate_connect_s(rtt_s: Any) -> Any:
    """Estimates connection setup times in seconds from round-trip times. Unmeasured (NaN) entries yield 0."""
    return np.minimum(CONNECT_ROUND_TRIPS * np.fmax(rtt_s, 0.0), MAX_CONNECT_S)


def find_due_evidence(columns: Columns, limits: Columns, now_s: float) -> tuple[tuple[LinkEvidence, Mask], ...]:
    """Finds the nodes whose connectivity timers have expired. Returns (evidence, row mask) pairs.

    Each array in `limits` has either a single threshold for all rows, or one threshold per row.
    """
    mode, is_linked = columns["mode"], ~np.isnan(columns["linked_at"])
    is_live, is_delayed = mode == Mode.LIVE, mode == Mode.DELAYED
    high_latency, low_latency = _detect_latency_changes(columns, limits, is_linked, is_live, is_delayed, now_s)
    return (
        *_find_timeouts(columns, limits, now_s),
        (LinkEvidence.ROUND_TRIP_LONG, high_latency),
        (LinkEvidence.ROUND_TRIP_SHORT, low_latency),
    )


def has_timer_due_by(columns: Columns, limits: Columns, time_s: float) -> bool:
    """Returns whether a node's timer may expire by the monotonic time `time_s`, unless its link changes first."""
    is_latency_settling = not np.isnan(columns["rtt_crossed_at"]).all()
    return is_latency_settling or any(rows.any() for _, rows in _find_timeouts(columns, limits, time_s))


def _find_timeouts(columns: Columns, limits: Columns, now_s: float) -> tuple[tuple[LinkEvidence, Mask], ...]:
    mode = columns["mode"]
    is_linked = ~np.isnan(columns["linked_at"])
    disconnected_s = now_s - columns["disconnected_at"]
    is_live, is_delayed = mode == Mode.LIVE, mode == Mode.DELAYED
    edge_cached = mode == Mode.EDGE_CACHED
    is_reachable = is_live | is_delayed | (mode == Mode.RETURNING) | (mode == Mode.REPLAYING)
    is_lost = ~is_linked & is_reachable & (disconnected_s >= limits["autonomous_after_s"])
    if is_lost.any():
        is_lost &= disconnected_s >= limits["autonomous_after_s"] + estimate_connect_s(columns["rtt"])
    overdue = ~is_linked & edge_cached & (now_s >= columns["overdue_at"])
    silent_s = now_s - np.fmax(columns["last_seen"], columns["expected_at"])
    silent = ~is_linked & (mode == Mode.AUTONOMOUS) & (silent_s >= limits["disconnected_after_s"])
    has_scheduled_connection = edge_cached & ~np.isnan(columns["expected_at"])
    is_prolonged = has_scheduled_connection & (now_s - columns["linked_at"] >= limits["steady_after_s"])
    return (
        (LinkEvidence.LOST, is_lost),
        (LinkEvidence.CONNECTION_OVERDUE, overdue),
        (LinkEvidence.SILENT_TOO_LONG, silent),
        (LinkEvidence.CONNECTION_PROLONGED, is_prolonged),
    )


def format_measurement(
    evidence: LinkEvidence, columns: Columns, row: int, limits: Thresholds, disconnect_reason: str, now_s: float
) -> str:
    """Formats the measurement that caused a mode change, for the node's history.

    Args:
        evidence: The observation that caused the change.
        columns: The columns of the connectivity table.
        row: The node's index in `columns`.
        limits: The thresholds for the node's domain.
        disconnect_reason: Why the node's last link closed, or an empty string.
        now_s: The current monotonic time.
    """
    absence = f"disconnected for {now_s - columns['disconnected_at'][row]:.1f} s"
    match evidence:
        case LinkEvidence.LOST:
            prefix = f"{disconnect_reason}; " if disconnect_reason else ""
            limit_s = limits.autonomous_after_s + int(estimate_connect_s(columns["rtt"][row]))
            return f"{prefix}{absence}, limit {limit_s:g} s"
        case LinkEvidence.CONNECTION_OVERDUE:
            late_s = now_s - columns["expected_at"][row]
            return f"scheduled connection is {late_s:.0f} s overdue (interval {columns['interval'][row]:g} s)"
        case LinkEvidence.SILENT_TOO_LONG:
            silent_s = now_s - columns["last_seen"][row]
            return f"no contact for {silent_s:.0f} s, limit {limits.disconnected_after_s:g} s"
        case LinkEvidence.CONNECTION_PROLONGED:
            linked_s = now_s - columns["linked_at"][row]
            return f"connected for {linked_s:.1f} s, threshold {limits.steady_after_s:g} s"
        case LinkEvidence.ROUND_TRIP_LONG:
            return f"round-trip time {columns['rtt'][row]:.3f} s, threshold {limits.delayed_rtt_s:g} s"
        case _:
            threshold_s = limits.delayed_rtt_s * limits.live_rtt_share
            return f"round-trip time {columns['rtt'][row]:.3f} s, threshold {threshold_s:g} s"


def _detect_latency_changes(
    columns: Columns, limits: Columns, is_linked: Mask, is_live: Mask, is_delayed: Mask, now_s: float
) -> tuple[Mask, Mask]:
    """Returns two masks of connected nodes: those with sustained high latency, and those whose latency has recovered.

    Also updates the `rtt_crossed_at` column, which stores when the round-trip time crossed its threshold.
    """
    rtt, crossed_at = columns["rtt"], columns["rtt_crossed_at"]
    high_latency = is_linked & is_live & (rtt > limits["delayed_rtt_s"])
    low_latency = is_linked & is_delayed & (rtt < limits["delayed_rtt_s"] * limits["live_rtt_share"])
    has_crossed = high_latency | low_latency
    just_crossed = has_crossed & np.isnan(crossed_at)
    crossed_at[just_crossed] = now_s
    crossed_at[~has_crossed] = math.nan
    is_sustained = has_crossed & (now_s - crossed_at >= limits["rtt_settle_s"])
    return high_latency & is_sustained, low_latency & is_sustained
