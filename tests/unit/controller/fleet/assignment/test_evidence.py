"""Tests which node reports prove that an update has succeeded."""

import pytest

from controller.fleet.assignment.evidence import REACTION_MS, observe
from controller.fleet.assignment.report import LatestReport
from controller.fleet.assignment.states import StepObservation, StepPhase
from controller.fleet.rollouts.strategy import StepLimits
from controller.fleet.state_view import timestamp
from souverix.internal.v1 import assignment_pb2
from souverix.v1 import node_pb2

BEGAN_MS = 1_000_000
SOAK_MS, TIMEOUT_MS = 60_000, 3_600_000

OK = node_pb2.RUNTIME_HEALTH_OK
DEGRADED = node_pb2.RUNTIME_HEALTH_DEGRADED
UNKNOWN = node_pb2.RUNTIME_HEALTH_UNSPECIFIED


def step(
    state: StepPhase = StepPhase.UPDATING, since_ms: int = 0, known: node_pb2.RuntimeHealth = OK
) -> assignment_pb2.Step:
    """Returns a step to version 2.0, which entered its state `since_ms` after it started."""
    return assignment_pb2.Step(
        state=state.value,
        id="step-1",
        start_time=timestamp(BEGAN_MS),
        update_time=timestamp(BEGAN_MS + since_ms),
        known_report_time=timestamp(BEGAN_MS - 1),
        known_health=known,
        components=[assignment_pb2.StepComponent(name="gateway", version="2.0")],
    )


def report(
    after_ms: int,
    version: str = "2.0",
    health: node_pb2.RuntimeHealth = OK,
    update: node_pb2.UpdateState = node_pb2.UPDATE_STATE_UNSPECIFIED,
) -> node_pb2.ActualState:
    """Returns the node's report at a given time after the step started."""
    state = node_pb2.ActualState(
        components=[{"name": "gateway", "version": version}],
        report_time=timestamp(BEGAN_MS + after_ms),
        runtime=node_pb2.RuntimeState(health=health),
    )
    if update:
        start = timestamp(BEGAN_MS + after_ms)
        state.components[0].updates.add(version="2.0", state=update, start_time=start)
    return state


def observe_report(
    step: assignment_pb2.Step, report: node_pb2.ActualState, after_ms: int = 1000, *, is_live: bool = True
) -> StepObservation | None:
    live_since_ms = BEGAN_MS - 60_000 if is_live else None
    return observe(step, LatestReport(report), StepLimits(SOAK_MS, TIMEOUT_MS), BEGAN_MS + after_ms, live_since_ms)


@pytest.mark.parametrize(
    ("actual_state", "expected"),
    [
        (report(10), StepObservation.TARGET_RUNNING),
        (report(-10), None),
        (report(10, version="1.0"), None),
        (report(10, health=UNKNOWN), None),
        (report(10, health=DEGRADED), StepObservation.UNHEALTHY),
        (report(10, version="1.0", update=node_pb2.UPDATE_STATE_SUCCEEDED), None),
        (report(10, update=node_pb2.UPDATE_STATE_VERIFYING), None),
        (report(10, version="1.0", update=node_pb2.UPDATE_STATE_ROLLED_BACK), StepObservation.FELL_BACK),
    ],
    ids=[
        "the target after the beginning",
        "a report from before the beginning",
        "another version",
        "no health is known",
        "less healthy than before",
        "success without the version, such as before a reboot",
        "an update that has not ended",
        "back to the earlier version",
    ],
)
def test_only_the_measured_target_and_health_are_evidence(
    actual_state: node_pb2.ActualState, expected: StepObservation | None
) -> None:
    assert observe_report(step(), actual_state) is expected


def test_previously_degraded_node_may_stay_degraded() -> None:
    assert observe_report(step(known=DEGRADED), report(10, health=DEGRADED)) is StepObservation.TARGET_RUNNING


def test_soak_starts_when_the_node_reports_the_target() -> None:
    soaking = step(StepPhase.SOAKING, since_ms=50_000)
    assert observe_report(soaking, report(50_000), SOAK_MS) is None
    assert observe_report(soaking, report(50_000), 50_000 + SOAK_MS) is StepObservation.SOAKED
    assert observe_report(soaking, report(50_000), 50_000 + SOAK_MS, is_live=False) is None


def test_connected_node_already_at_the_target_need_not_report_again() -> None:
    assert observe_report(step(), report(-10), REACTION_MS - 1) is None
    assert observe_report(step(), report(-10), REACTION_MS) is StepObservation.TARGET_RUNNING
    assert observe_report(step(), report(-10), REACTION_MS, is_live=False) is None
    assert observe_report(step(), report(-10, version="1.0"), REACTION_MS) is None


def test_reconnected_node_gets_time_to_report() -> None:
    now_ms, limits = BEGAN_MS + 5 * REACTION_MS, StepLimits(SOAK_MS, TIMEOUT_MS)
    for linked_ms, expected in ((REACTION_MS - 1, None), (REACTION_MS, StepObservation.TARGET_RUNNING)):
        assert observe(step(), LatestReport(report(-10)), limits, now_ms, now_ms - linked_ms) is expected


def test_earlier_failed_update_to_the_same_target_is_ignored() -> None:
    failed_before = report(-10, update=node_pb2.UPDATE_STATE_ROLLED_BACK)
    assert observe_report(step(), failed_before, REACTION_MS) is StepObservation.TARGET_RUNNING


def test_a_node_that_is_silent_until_the_deadline_is_overdue() -> None:
    away = observe_report(step(), report(-10), TIMEOUT_MS + SOAK_MS, is_live=False)
    unchanged = observe_report(step(), report(-10, version="1.0"), TIMEOUT_MS + SOAK_MS)
    assert (away, unchanged) == (StepObservation.OVERDUE, StepObservation.OVERDUE)


def test_update_is_matched_by_step_even_if_the_node_clock_jumps_back() -> None:
    actual_state = report(-10, version="1.0", update=node_pb2.UPDATE_STATE_ROLLED_BACK)
    actual_state.components[0].updates[0].attempt = step().id
    assert observe_report(step(), actual_state) is StepObservation.FELL_BACK
    later = report(10, version="1.0", update=node_pb2.UPDATE_STATE_ROLLED_BACK)
    later.components[0].updates[0].attempt = "another"
    assert observe_report(step(), later) is None


def test_update_is_not_complete_while_the_agent_is_soaking_it() -> None:
    watching = report(10, update=node_pb2.UPDATE_STATE_SOAKING)
    assert observe_report(step(), watching) is StepObservation.TARGET_RUNNING
    assert observe_report(step(StepPhase.SOAKING), watching, 2 * SOAK_MS) is None


def test_failed_component_fails_the_step_once_all_have_rolled_back() -> None:
    both, actual_state = step(), report(10, version="1.0", update=node_pb2.UPDATE_STATE_ROLLED_BACK)
    both.components.add(name="db", version="2.1")
    of_db = actual_state.components.add(name="db").updates.add(version="2.1", attempt=both.id)
    of_db.state = node_pb2.UPDATE_STATE_ROLLING_BACK
    assert observe_report(both, actual_state) is None
    of_db.state = node_pb2.UPDATE_STATE_ROLLED_BACK
    assert observe_report(both, actual_state) is StepObservation.FELL_BACK


def test_previously_failed_node_must_recover() -> None:
    failed = node_pb2.RUNTIME_HEALTH_FAILED
    assert observe_report(step(known=failed), report(10, health=failed)) is StepObservation.UNHEALTHY
