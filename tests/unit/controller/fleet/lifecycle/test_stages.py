"""Tests every stage and trigger of the lifecycle state machine."""

import pytest

from controller.fleet.lifecycle.stages import (
    COMMAND_ONLY_STAGES,
    ISOLATED,
    TRANSITIONS,
    LifecycleStage,
    LifecycleTrigger,
    get_lifecycle_stage,
)
from controller.fleet.lifecycle.transitions import accepts_command
from souverix.v1 import lifecycle_pb2
from souverix.v1.command_pb2 import Action

S, T = LifecycleStage, LifecycleTrigger

_SERVICE = {
    T.ENTER_MAINTENANCE: S.MAINTENANCE_SCHEDULED,
    T.ENTER_UNSCHEDULED_MAINTENANCE: S.MAINTENANCE_UNSCHEDULED,
    T.QUARANTINE: S.QUARANTINED,
}
_OUT = {T.START_DECOMMISSION: S.DECOMMISSIONING_GRACEFUL, T.START_EMERGENCY_DECOMMISSION: S.DECOMMISSIONING_EMERGENCY}
_BEFORE_SERVICE = {T.QUARANTINE: S.QUARANTINED, T.REPLACE_HARDWARE: S.PROVISIONING}
_MAINTENANCE = {T.LEAVE_MAINTENANCE: S.ACTIVE, T.QUARANTINE: S.QUARANTINED, T.REPLACE_HARDWARE: S.PROVISIONING, **_OUT}

#: The target stage of each transition. All other transitions are rejected.
EXPECTED: dict[LifecycleStage, dict[LifecycleTrigger, LifecycleStage]] = {
    S.PROVISIONING: {T.ENROLL: S.ENROLLED, **_BEFORE_SERVICE, **_OUT},
    S.ENROLLED: {T.ACTIVATE: S.ACTIVE, **_BEFORE_SERVICE, **_OUT},
    S.ACTIVE: {T.START_UPDATE: S.UPDATE, T.DEGRADE: S.DEGRADED, **_SERVICE, **_OUT},
    S.UPDATE: {
        T.COMPLETE_UPDATE: S.ACTIVE,
        T.FAIL_UPDATE: S.DEGRADED,
        T.QUARANTINE: S.QUARANTINED,
        T.START_EMERGENCY_DECOMMISSION: S.DECOMMISSIONING_EMERGENCY,
    },
    S.MAINTENANCE_SCHEDULED: _MAINTENANCE,
    S.MAINTENANCE_UNSCHEDULED: _MAINTENANCE,
    S.DEGRADED: {T.RECOVER: S.ACTIVE, **_SERVICE, **_OUT},
    S.QUARANTINED: {T.RELEASE_FROM_QUARANTINE: S.ACTIVE, T.REPLACE_HARDWARE: S.PROVISIONING, **_OUT},
    S.DECOMMISSIONING_GRACEFUL: {
        T.CONFIRM_DECOMMISSION_STEP: S.DECOMMISSIONING_GRACEFUL,
        T.RETIRE: S.RETIRED,
        T.START_EMERGENCY_DECOMMISSION: S.DECOMMISSIONING_EMERGENCY,
    },
    S.DECOMMISSIONING_EMERGENCY: {T.CONFIRM_DECOMMISSION_STEP: S.DECOMMISSIONING_EMERGENCY, T.RETIRE: S.RETIRED},
    S.RETIRED: {T.CONFIRM_DECOMMISSION_STEP: S.RETIRED},
}


@pytest.mark.parametrize("stage", LifecycleStage)
def test_transition_for_every_stage_and_trigger(stage: LifecycleStage) -> None:
    transitions = {trigger: TRANSITIONS.get((stage, trigger)) for trigger in LifecycleTrigger}
    assert {t: transition.to for t, transition in transitions.items() if transition} == EXPECTED[stage]


def test_every_transition_has_a_reason_and_the_last_stage_is_terminal() -> None:
    assert all(transition.description for transition in TRANSITIONS.values())
    left = {before for (before, _), transition in TRANSITIONS.items() if transition.to is not before}
    assert left == set(LifecycleStage) - {LifecycleStage.RETIRED}


def test_transitions_and_phases_match_the_api_schema() -> None:
    values = lifecycle_pb2.LifecycleTransition.items()
    words = {v: n.removeprefix("LIFECYCLE_TRANSITION_") for n, v in values if v}
    assert words == {t.value: t.name for t in LifecycleTrigger}
    phases = {v for v in lifecycle_pb2.LifecyclePhase.values() if v}
    assert phases == {stage.phase for stage in LifecycleStage}


@pytest.mark.parametrize("stage", LifecycleStage)
def test_recorded_state_round_trips(stage: LifecycleStage) -> None:
    recorded = lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state)
    assert get_lifecycle_stage(recorded) is stage


def test_unrecognized_states_default_to_their_phase() -> None:
    assert get_lifecycle_stage(None) is LifecycleStage.PROVISIONING
    unheard = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE, state="AUTONOMOUS_BUFFERING")
    assert get_lifecycle_stage(unheard) is LifecycleStage.ACTIVE
    newer = lifecycle_pb2.LifecycleState(phase=99)
    assert get_lifecycle_stage(newer) is LifecycleStage.QUARANTINED


@pytest.mark.parametrize("stage", LifecycleStage)
def test_isolated_nodes_accept_only_read_only_commands(stage: LifecycleStage) -> None:
    recorded = lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state)
    for change in (Action(restart={}), Action(run_script={"script": "clean"})):
        assert accepts_command(recorded, change) == (stage not in ISOLATED)
    assert accepts_command(recorded, Action(apply_desired_state={})) == (stage not in COMMAND_ONLY_STAGES)
    for diagnostic in (Action(ping={}), Action(refresh_inventory={}), Action(run_script={"read_only": True})):
        assert accepts_command(recorded, diagnostic)
