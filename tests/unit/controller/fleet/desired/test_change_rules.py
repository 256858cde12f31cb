"""Tests when a change may start, given the constraints of a node and its domains."""

from datetime import datetime
from typing import Any

import pytest

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.desired.change_rules import (
    DEFAULT_UPDATE_S,
    ChangeVerdict,
    ConstraintLevel,
    estimate_update_s,
    find_allowed_period,
)
from controller.fleet.gate.changes import Change, ChangeKind
from controller.fleet.gate.rules import CONSTRAINT_RECHECK_MS
from controller.fleet.state_view import timestamp
from federation.events.codec import ASPECTS
from souverix.v1 import connectivity_pb2, domain_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.support.waits import build_gate

LIVE = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
MINUTE_MS = 60_000


def ms(text: str) -> int:
    """A time in March 2026, of which the first day is a Sunday: "01T02:00"."""
    return int(datetime.fromisoformat(f"2026-03-{text}+00:00").timestamp()) * 1000


def window(text: str, *freezes: tuple[str, str]) -> ConstraintLevel:
    held = [
        domain_pb2.ChangeFreeze(start_time=timestamp(ms(begin)), end_time=timestamp(ms(end)), reason="r")
        for begin, end in freezes
    ]
    return ConstraintLevel("domains/d", node_pb2.Constraints(maintenance_window=text), held)


@pytest.mark.parametrize(
    ("levels", "needed_min", "expected"),
    [
        ([], 10, ("01T00:00", None)),
        ([window("Sun 02:00-04:00")], 10, ("01T02:00", "01T04:00")),
        ([window("Sun 02:00-04:00"), window("01:00-03:00")], 10, ("01T02:00", "01T03:00")),
        ([window("Sun 02:00-04:00"), window("Mon-Fri 02:00-04:00")], 10, None),
        ([window("00:00-00:30, Mon 05:00-07:00")], 60, ("02T05:00", "02T07:00")),
        ([window("00:00-00:30")], 60, None),
        ([window("", ("01T00:00", "03T12:00"))], 10, ("03T12:00", None)),
        ([window("", ("01T06:00", "03T12:00"))], 10, ("01T00:00", "01T06:00")),
        ([window("02:00-04:00", ("01T00:00", "03T03:00"))], 10, ("03T03:00", "03T04:00")),
        ([window("whenever")], 10, None),
    ],
)
def test_all_levels_must_allow_the_whole_change(
    levels: list[ConstraintLevel], needed_min: int, expected: tuple[str, str | None] | None
) -> None:
    span = find_allowed_period(levels, ms("01T00:00"), needed_min * MINUTE_MS)
    if expected is None:
        assert span is None
    else:
        assert span is not None
        assert span.start_ms == ms(expected[0])
        assert expected[1] is None or span.end_ms == ms(expected[1])


def write(controller: MemoryController, subject: str, **aspects: Any) -> None:
    def decide(proposal: Any) -> None:
        for aspect, body in aspects.items():
            proposal.write(ROOT, subject, ASPECTS[aspect], body, principal="user:test")

    controller.submit(decide)


def change_verdict(controller: MemoryController, now: str) -> ChangeVerdict:
    node = Assignments(controller.state, ROOT).read_node("nodes/n1")
    waits, recheck_ms = build_gate(controller.state, ms(now)).judge(node, Change(ChangeKind.EDIT, ()))
    return ChangeVerdict(tuple(wait.message for wait in waits), recheck_ms)


def test_a_node_and_its_domain_must_both_allow_a_change() -> None:
    root = root_controller()
    assert change_verdict(root, "01T00:00") == ChangeVerdict((), None)
    of_domain = node_pb2.Constraints(maintenance_window="Sun 02:00-04:00", requires_online=True)
    write(root, f"domains/{ROOT}", domain_spec=domain_pb2.DomainSpec(constraints=of_domain))
    own = node_pb2.Constraints(maintenance_window="03:00-05:00", min_battery_pct=50)
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(constraints=own), link_state=LIVE)
    closed = (
        f"domains/{ROOT} allows changes only during Sun 02:00-04:00",
        "nodes/n1 allows changes only during 03:00-05:00",
    )
    assert change_verdict(root, "01T00:00") == ChangeVerdict(closed, ms("01T03:00"))
    assert change_verdict(root, "01T03:00") == ChangeVerdict((), ms("01T03:50") + 1)
    late = ("an update takes about 10 minutes and would not finish within the allowed period",)
    assert change_verdict(root, "01T03:55") == ChangeVerdict(late, ms("08T03:00"))
    low = node_pb2.ActualState(runtime=node_pb2.RuntimeState(battery_pct=20))
    write(root, "nodes/n1", actual_state=low, link_state=connectivity_pb2.LinkState())
    unmet = ("the battery is at 20%, but a change requires 50%", "the node is not LIVE")
    assert change_verdict(root, "01T03:00") == ChangeVerdict(unmet, ms("01T03:00") + CONSTRAINT_RECHECK_MS)


def test_typical_duration_is_based_on_successful_updates() -> None:
    report = node_pb2.ActualState()
    assert estimate_update_s(report) == DEFAULT_UPDATE_S
    component = report.components.add(name="gateway")
    succeeded, failed = node_pb2.UPDATE_STATE_SUCCEEDED, node_pb2.UPDATE_STATE_ROLLED_BACK
    for minutes, state in ((3, succeeded), (5, succeeded), (6000, succeeded), (90, failed)):
        begin_ms = ms("01T00:00")
        component.updates.add(
            state=state, start_time=timestamp(begin_ms), update_time=timestamp(begin_ms + minutes * MINUTE_MS)
        )
    assert estimate_update_s(report) == 5 * 60
    for update in component.updates:
        update.soak_start_time.seconds = update.start_time.seconds + 20
    assert estimate_update_s(report) == 20, "a soak needs no maintenance window"
