"""Tests time-based connectivity evidence for a single row. See `test_table` for complete scenarios."""

import math
from dataclasses import fields

import numpy as np
import pytest

from controller.fleet.connectivity.due import Columns, find_due_evidence, format_measurement
from controller.fleet.connectivity.spectrum import LinkEvidence, Mode, Thresholds

LIMITS = Thresholds(autonomous_after_s=10.0, disconnected_after_s=60.0, rtt_settle_s=5.0)

NOTHING = {
    "linked_at": math.nan,
    "disconnected_at": math.nan,
    "last_seen": math.nan,
    "rtt_crossed_at": math.nan,
    "rtt": math.nan,
    "interval": math.nan,
    "expected_at": math.nan,
    "overdue_at": math.nan,
    "mode": Mode.UNKNOWN,
}


def row(**measured: float) -> Columns:
    return {name: np.array([value]) for name, value in {**NOTHING, **measured}.items()}


def due(columns: Columns, now_s: float) -> list[LinkEvidence]:
    limits = {f.name: np.array([getattr(LIMITS, f.name)]) for f in fields(Thresholds)}
    return [evidence for evidence, rows in find_due_evidence(columns, limits, now_s) if rows[0]]


@pytest.mark.parametrize("mode", list(Mode))
def test_node_that_never_connected_produces_no_evidence(mode: Mode) -> None:
    assert due(row(mode=mode), 1e9) == []


@pytest.mark.parametrize(
    ("measured", "before_s", "at_s", "evidence"),
    [
        ({"mode": Mode.LIVE, "disconnected_at": 0.0}, 9.9, 10.0, LinkEvidence.LOST),
        (
            {"mode": Mode.EDGE_CACHED, "linked_at": 0.0, "expected_at": 0.0},
            59.9,
            60.0,
            LinkEvidence.CONNECTION_PROLONGED,
        ),
        ({"mode": Mode.AUTONOMOUS, "last_seen": 0.0}, 59.9, 60.0, LinkEvidence.SILENT_TOO_LONG),
        (
            {"mode": Mode.EDGE_CACHED, "expected_at": 30.0, "overdue_at": 60.0, "interval": 30.0},
            59.9,
            60.0,
            LinkEvidence.CONNECTION_OVERDUE,
        ),
    ],
)
def test_evidence_is_produced_at_its_deadline(
    measured: dict[str, float], before_s: float, at_s: float, evidence: LinkEvidence
) -> None:
    columns = row(**measured)
    assert due(columns, before_s) == []
    assert due(columns, at_s) == [evidence]
    description = format_measurement(evidence, columns, 0, LIMITS, "", at_s)
    assert any(letter.isdigit() for letter in description)


def test_high_round_trip_time_counts_only_when_sustained() -> None:
    columns = row(mode=Mode.LIVE, linked_at=0.0, rtt=LIMITS.delayed_rtt_s + 1)
    assert due(columns, 1.0) == []
    columns["rtt"][0] = LIMITS.delayed_rtt_s
    assert due(columns, 5.9) == []
    columns["rtt"][0] = LIMITS.delayed_rtt_s + 1
    assert due(columns, 6.1) == []
    assert due(columns, 11.1) == [LinkEvidence.ROUND_TRIP_LONG]
