"""Asks the gate about every kind of change in each situation that makes changes wait."""

from collections.abc import Callable

import pytest

from controller.fleet.assignment.evidence import REACTION_MS
from controller.fleet.gate.changes import ChangeKind
from controller.fleet.gate.rules import RULES
from souverix.formatting import enum_name
from souverix.v1 import drift_pb2
from tests.unit.controller.fleet.assignment.assigned_node import V2, AssignmentHarness
from tests.unit.controller.fleet.gate.situations import Situation

#: The kinds of change that each reason stops, in the order of `ChangeKind`.
MATRIX = """
             step pin rollback its-pin urgent edit job repair command emergency decommissioning read
ASSIGNMENT    x    x     x       x       x     x    x    .       .        .            .          .
APPROVAL      x    x     .       .       .     .    x    .       .        .            .          .
ABORT         x    x     .       .       .     .    x    .       .        .            .          .
PAUSE         x    x     .       .       .     x    x    .       .        .            .          .
BRAKE         x    .     .       .       .     x    .    .       .        .            .          .
REPLACEMENT   x    .     .       .       .     x    x    .       .        .            .          .
SITE_LAG      x    .     .       .       .     x    .    .       .        .            .          .
RELEASE       x    x     .       .       .     .    .    .       .        .            .          .
RESTORE_HOLD  x    x     x       x       x     x    .    .       .        .            .          .
BACKLOG_HOLD  x    x     x       x       x     x    x    x       x        x            x          x
GUARD         x    x     x       x       x     x    .    .       .        .            .          .
QUARANTINE    x    .     x       .       .     x    x    x       x        x            .          .
MAINTENANCE   x    .     x       .       .     x    x    x       .        .            .          .
OBSERVE_ONLY  x    x     x       x       .     x    x    x       x        x            x          .
FREEZE        x    x     x       x       .     x    x    x       x        x            x          .
WINDOW        x    .     x       .       .     x    x    x       x        .            .          .
CONSTRAINT    x    .     x       .       .     x    x    x       x        .            .          .
VERSION_SKEW  x    x     .       .       .     x    x    x       x        .            .          .
OFFLINE       x    .     x       .       .     x    x    x       x        x            x          x
OTHER_UPDATE  x    x     x       x       x     .    x    .       .        .            .          .
SOAK          x    .     x       .       x     x    .    .       .        .            .          .
FAILURE       .    .     .       .       .     x    .    .       .        .            .          .
SLOT          .    .     .       .       .     x    .    .       .        .            .          .
GROUP         x    .     x       .       x     x    x    x       x        x            .          .
WITHDRAWAL    x    .     x       .       x     .    x    .       .        .            .          .
"""
CELLS = {name: cells for name, *cells in map(str.split, MATRIX.strip().splitlines()[1:])}

#: The reasons that are not the gate's: whose turn it is, and what the node itself decides.
OTHER_REASONS = {"UNSPECIFIED", "WAVE", "CONDITION", "HOOK"}


def test_every_reason_has_a_row() -> None:
    names = {name.removeprefix("WAIT_REASON_") for name in drift_pb2.WaitReason.keys()}  # noqa: SIM118
    assert {enum_name(drift_pb2.WaitReason.DESCRIPTOR, reason) for reason in RULES} == names - OTHER_REASONS
    assert CELLS.keys() == names - OTHER_REASONS


def test_nothing_waits_without_a_reason() -> None:
    situation = Situation()
    assert [situation.list_reasons(kind) for kind in ChangeKind] == [[]] * len(ChangeKind)


@pytest.mark.parametrize("reason", CELLS)
def test_a_reason_stops_exactly_its_kinds_of_change(reason: str) -> None:
    situation = Situation()
    getattr(situation, reason.lower())()

    cells = ["x" if reason in situation.list_reasons(kind) else "." for kind in ChangeKind]

    assert cells == CELLS[reason]


@pytest.mark.parametrize(
    "cause",
    [
        Situation.pause,
        Situation.quarantine,
        Situation.maintenance,
        Situation.observe_only,
        Situation.freeze,
        Situation.window,
        Situation.constraint,
        Situation.version_skew,
    ],
)
@pytest.mark.parametrize("has_started", [False, True])
def test_a_step_is_withdrawn_unless_the_node_has_started_it(
    cause: Callable[[Situation], None], has_started: bool
) -> None:
    situation = Situation()
    site: AssignmentHarness = situation.site
    site.step()
    if has_started:
        site.report(V2)

    cause(situation)
    assert has_started or not site.delivered()
    site.follow()
    site.follow(REACTION_MS)

    assert site.node.effective.desired.components["sip"].target_version == ("2.0" if has_started else "1.0")
