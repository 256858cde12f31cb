"""Tests the required fields, checklists, expiry and history of lifecycle transitions."""

from typing import Any

import pytest

from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger
from controller.fleet.lifecycle.transitions import (
    CHECKLIST,
    MAX_MAINTENANCE_S,
    TransitionRequest,
    apply_transition,
    end_expired_maintenance,
)
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import lifecycle_pb2, supply_chain_pb2

NOW_MS = 1_700_000_000_000
HOUR_MS = 3_600_000
UNHEARD_STEP: Any = 99
T = LifecycleTrigger


def at(stage: LifecycleStage, **fields: Any) -> lifecycle_pb2.LifecycleState:
    return lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state, **fields)


def test_transition_records_previous_stage_reason_and_author() -> None:
    request = TransitionRequest(T.QUARANTINE, "bad seal", exit_condition="new firmware", decided_by="user:a")
    entered = apply_transition(at(LifecycleStage.MAINTENANCE_SCHEDULED), request, NOW_MS)
    assert entered.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED
    assert entered.previous_phase == lifecycle_pb2.LIFECYCLE_PHASE_UPDATING
    assert entered.previous_state == "MAINTENANCE_SCHEDULED"
    assert (entered.reason, entered.exit_condition) == ("bad seal", "new firmware")
    assert entered.decided_by == "user:a"
    assert entered.last_transition_time.ToMilliseconds() == NOW_MS


def test_illegal_transition_error_lists_the_legal_ones() -> None:
    with pytest.raises(WrongState, match="ENROLL") as exc_info:
        apply_transition(at(LifecycleStage.PROVISIONING), TransitionRequest(T.ACTIVATE), NOW_MS)
    assert exc_info.value.metadata["state"] == "PROVISIONING"
    assert exc_info.value.metadata["legal"].split(", ") == [
        "ENROLL",
        "QUARANTINE",
        "START_DECOMMISSION",
        "START_EMERGENCY_DECOMMISSION",
        "REPLACE_HARDWARE",
    ]
    with pytest.raises(WrongState, match="allowed transitions: CONFIRM_DECOMMISSION_STEP"):
        apply_transition(at(LifecycleStage.RETIRED), TransitionRequest(T.ACTIVATE), NOW_MS)


@pytest.mark.parametrize(
    ("incomplete", "field"),
    [
        (TransitionRequest(T.QUARANTINE, exit_condition="x"), "reason"),
        (TransitionRequest(T.QUARANTINE, "why"), "exit_condition"),
        (TransitionRequest(T.RELEASE_FROM_QUARANTINE), "reason"),
        (TransitionRequest(T.START_EMERGENCY_DECOMMISSION), "reason"),
        (TransitionRequest(T.ENTER_MAINTENANCE), "expire_time"),
        (TransitionRequest(T.ENTER_MAINTENANCE, expire_ms=NOW_MS), "expire_time"),
        (TransitionRequest(T.ENTER_MAINTENANCE, expire_ms=NOW_MS + MAX_MAINTENANCE_S * 1000 + 1), "expire_time"),
        (TransitionRequest(T.ENROLL, expire_ms=NOW_MS + HOUR_MS), "expire_time"),
        (TransitionRequest(T.CONFIRM_DECOMMISSION_STEP), "step"),
        (TransitionRequest(T.CONFIRM_DECOMMISSION_STEP, step=UNHEARD_STEP), "step"),
        (TransitionRequest(T.REPLACE_HARDWARE), "hardware"),
    ],
)
def test_missing_required_fields_are_reported(incomplete: TransitionRequest, field: str) -> None:
    with pytest.raises(InvalidWrite) as exc_info:
        apply_transition(at(LifecycleStage.ACTIVE), incomplete, NOW_MS)
    assert exc_info.value.metadata["field"] == field


def test_a_graceful_decommissioning_goes_through_its_checklist() -> None:
    state = apply_transition(at(LifecycleStage.ACTIVE), TransitionRequest(T.START_DECOMMISSION, "old"), NOW_MS)
    for number, step in enumerate(CHECKLIST):
        with pytest.raises(WrongState) as early:
            apply_transition(state, TransitionRequest(T.RETIRE), NOW_MS)
        assert len(early.value.metadata["missing"].split(",")) == len(CHECKLIST) - number
        state = apply_transition(state, TransitionRequest(T.CONFIRM_DECOMMISSION_STEP, step=step), NOW_MS)
        with pytest.raises(WrongState, match="already"):
            apply_transition(state, TransitionRequest(T.CONFIRM_DECOMMISSION_STEP, step=step), NOW_MS)
    retired = apply_transition(state, TransitionRequest(T.RETIRE), NOW_MS)
    assert retired.phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED
    assert list(retired.completed_steps) == list(CHECKLIST)


def test_an_emergency_needs_no_checklist() -> None:
    state = apply_transition(
        at(LifecycleStage.ACTIVE), TransitionRequest(T.START_EMERGENCY_DECOMMISSION, "stolen"), NOW_MS
    )
    assert apply_transition(state, TransitionRequest(T.RETIRE), NOW_MS).phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED


def test_emergency_wipe_stays_pending_until_confirmed() -> None:
    wiped = TransitionRequest(T.CONFIRM_DECOMMISSION_STEP, step=lifecycle_pb2.DECOMMISSION_STEP_WIPED)
    moved = TransitionRequest(T.CONFIRM_DECOMMISSION_STEP, step=CHECKLIST[0])
    state = apply_transition(
        at(LifecycleStage.ACTIVE), TransitionRequest(T.START_EMERGENCY_DECOMMISSION, "stolen"), NOW_MS
    )
    with pytest.raises(WrongState, match="only DECOMMISSION_STEP_WIPED"):
        apply_transition(state, moved, NOW_MS)
    retired = apply_transition(state, TransitionRequest(T.RETIRE), NOW_MS)
    for node_state in (state, retired):
        assert node_state.wipe_not_confirmed
        after = apply_transition(node_state, wiped, NOW_MS)
        assert (after.phase, after.wipe_not_confirmed) == (node_state.phase, False)
        with pytest.raises(WrongState, match="once"):
            apply_transition(after, wiped, NOW_MS)
    with pytest.raises(WrongState, match="only be confirmed after an emergency"):
        apply_transition(at(LifecycleStage.DECOMMISSIONING_GRACEFUL), wiped, NOW_MS)


def test_maintenance_expires_automatically() -> None:
    request = TransitionRequest(T.ENTER_MAINTENANCE, expire_ms=NOW_MS + HOUR_MS)
    state = apply_transition(at(LifecycleStage.DEGRADED), request, NOW_MS)
    assert end_expired_maintenance(state, NOW_MS + HOUR_MS - 1) is None
    ended = end_expired_maintenance(state, NOW_MS + HOUR_MS)
    assert ended is not None
    assert ended.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE
    assert not ended.HasField("expire_time")
    assert "expired" in ended.reason
    assert end_expired_maintenance(ended, NOW_MS + 2 * HOUR_MS) is None
    assert end_expired_maintenance(None, NOW_MS) is None


def test_replaced_hardware_is_kept_in_the_history() -> None:
    old = supply_chain_pb2.HardwareIdentity(serial="HW-1")
    new = supply_chain_pb2.HardwareIdentity(serial="HW-2")
    request = TransitionRequest(T.REPLACE_HARDWARE, "broken board", hardware=new, old_hardware=old)
    entered = apply_transition(at(LifecycleStage.MAINTENANCE_UNSCHEDULED), request, NOW_MS)
    assert entered.phase == lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING
    assert entered.replaced_hardware == old
