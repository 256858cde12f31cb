"""Finds the evidence that arises from the passing of time alone: a missing link, an overdue visit, silence, a long
visit, a changed round-trip time.

A visit is one connection of a node that connects at intervals. Columns and rows are those of
`controller.fleet.connectivity.table`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.spectrum import Evidence, Mode, Thresholds

Columns = Mapping[str, npt.NDArray[Any]]
Mask = npt.NDArray[np.bool_]

#: Round trips in which a node behind a relay connects: TCP, TLS, the relay's hello and stored reports, the node's
#: hello, proof and first answer, and some for their bytes.
CONNECT_ROUND_TRIPS = 10

#: Most time that they add to a limit. A node says itself how long its round trips are.
MAX_CONNECT_S = 120.0


def connect_s(rtt_s: Any) -> Any:
    """Returns how long nodes with these round-trip times need to connect; 0 where none was measured."""
    return np.minimum(CONNECT_ROUND_TRIPS * np.fmax(rtt_s, 0.0), MAX_CONNECT_S)


def evidence_due(
    columns: Columns, limits: Columns, now_s: float
) -> tuple[tuple[Evidence, Mask], ...]:
    """Returns each kind of evidence with its rows. `limits` holds each threshold once, or once for each row."""
    mode = columns["mode"]
    linked = ~np.isnan(columns["linked_at"])
    absent_s = now_s - columns["left_at"]
    live, delayed = mode == Mode.LIVE, mode == Mode.DELAYED
    cached = mode == Mode.EDGE_CACHED
    reachable = live | delayed | (mode == Mode.RETURNING) | (mode == Mode.REPLAYING)
    lost = ~linked & reachable & (absent_s >= limits["autonomous_after_s"])
    if lost.any():
        lost &= absent_s >= limits["autonomous_after_s"] + connect_s(columns["rtt"])
    overdue = ~linked & cached & (now_s >= columns["overdue_at"])
    silent_s = now_s - np.fmax(columns["last_seen"], columns["expected_at"])
    silent = ~linked & (mode == Mode.AUTONOMOUS) & (silent_s >= limits["disconnected_after_s"])
    is_awaited = cached & ~np.isnan(columns["expected_at"])
    lasts = is_awaited & (now_s - columns["linked_at"] >= limits["steady_after_s"])
    long, short = _round_trips(columns, limits, linked, live, delayed, now_s)
    return (
        (Evidence.LOST, lost),
        (Evidence.VISIT_OVERDUE, overdue),
        (Evidence.SILENT_TOO_LONG, silent),
        (Evidence.VISIT_LASTS, lasts),
        (Evidence.ROUND_TRIP_LONG, long),
        (Evidence.ROUND_TRIP_SHORT, short),
    )


def format_measurement(
    evidence: Evidence,
    columns: Columns,
    row: int,
    limits: Thresholds,
    disconnect_reason: str,
    now_s: float,
) -> str:
    """Returns the measurement behind the evidence for a row, as text for operators. `disconnect_reason` tells why its
    link ended.
    """
    absent = f"no link for {now_s - columns['left_at'][row]:.1f} s"
    match evidence:
        case Evidence.LOST:
            text = f"{disconnect_reason}; " if disconnect_reason else ""
            limit_s = limits.autonomous_after_s + int(connect_s(columns["rtt"][row]))
            return f"{text}{absent}, limit {limit_s:g} s"
        case Evidence.VISIT_OVERDUE:
            late_s = now_s - columns["expected_at"][row]
            return f"it connects every {columns['interval'][row]:g} s, and is {late_s:.0f} s late"
        case Evidence.SILENT_TOO_LONG:
            silent_s = now_s - columns["last_seen"][row]
            return f"nothing heard for {silent_s:.0f} s, limit {limits.disconnected_after_s:g} s"
        case Evidence.VISIT_LASTS:
            linked_s = now_s - columns["linked_at"][row]
            return f"linked for {linked_s:.1f} s, limit {limits.steady_after_s:g} s"
        case Evidence.ROUND_TRIP_LONG:
            return f"round trip {columns['rtt'][row]:.3f} s, limit {limits.delayed_rtt_s:g} s"
        case _:
            threshold_s = limits.delayed_rtt_s * limits.live_rtt_share
            return f"round trip {columns['rtt'][row]:.3f} s, limit {threshold_s:g} s"


def _round_trips(
    columns: Columns, limits: Columns, linked: Mask, live: Mask, delayed: Mask, now_s: float
) -> tuple[Mask, Mask]:
    """Returns the linked nodes whose round-trip time has been above the upper, or below the lower threshold for long
    enough. The column `turned_at` keeps the time at which it crossed the threshold.
    """
    rtt, crossed_at = columns["rtt"], columns["turned_at"]
    long = linked & live & (rtt > limits["delayed_rtt_s"])
    short = linked & delayed & (rtt < limits["delayed_rtt_s"] * limits["live_rtt_share"])
    has_crossed = long | short
    just_crossed = has_crossed & np.isnan(crossed_at)
    crossed_at[just_crossed] = now_s
    crossed_at[~has_crossed] = math.nan
    settled = has_crossed & (now_s - crossed_at >= limits["rtt_settle_s"])
    return long & settled, short & settled
