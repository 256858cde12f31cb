"""Validates a requested lifecycle transition and computes the node's new state.

The transition table is in `controller/fleet/lifecycle/stages.py`.
"""

from dataclasses import dataclass, field
from typing import Final

from controller.fleet.lifecycle.stages import (
    COMMAND_ONLY_STAGES,
    ISOLATED,
    MAINTENANCE,
    TRANSITIONS,
    LifecycleStage,
    LifecycleTrigger,
    allowed_transitions,
    get_lifecycle_stage,
)
from controller.fleet.lifecycle.updates import display_lifecycle, failed_updates
from controller.fleet.state_view import timestamp
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import command_pb2, lifecycle_pb2, node_pb2, supply_chain_pb2

_Trigger = LifecycleTrigger

#: Maximum maintenance duration. A node that is out of service for longer belongs in a different lifecycle phase.
MAX_MAINTENANCE_S = 90 * 24 * 3600

#: Transitions that require a reason, because other operators rely on it to decide what to do next.
NEEDS_REASON: Final = frozenset({
    _Trigger.QUARANTINE, _Trigger.RELEASE_FROM_QUARANTINE, _Trigger.START_DECOMMISSION,
    _Trigger.START_EMERGENCY_DECOMMISSION,
})  # fmt: skip

#: The extra request field that each transition requires. Unlisted transitions take none.
_REQUIRED_FIELDS: Final = {
    _Trigger.ENTER_MAINTENANCE: "expire_time",
    _Trigger.ENTER_UNSCHEDULED_MAINTENANCE: "expire_time",
    _Trigger.QUARANTINE: "exit_condition",
    _Trigger.CONFIRM_DECOMMISSION_STEP: "step",
    _Trigger.REPLACE_HARDWARE: "hardware",
}

#: The graceful decommissioning checklist, in the usual order.
CHECKLIST: Final[tuple[lifecycle_pb2.DecommissionStep, ...]] = (
    lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED,
    lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED,
    lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED,
    lifecycle_pb2.DECOMMISSION_STEP_AUDIT_CLOSED,
)

_WIPED: Final = lifecycle_pb2.DECOMMISSION_STEP_WIPED

#: Transitions that end a quarantine. After a hardware replacement, the node must be enrolled and activated again.
_ENDS_QUARANTINE: Final = frozenset({_Trigger.RELEASE_FROM_QUARANTINE, _Trigger.REPLACE_HARDWARE})


@dataclass(frozen=True, slots=True)
class TransitionRequest:
    """A requested transition."""

    transition: LifecycleTrigger
    reason: str = ""
    expire_ms: int | None = None
    exit_condition: str = ""
    step: lifecycle_pb2.DecommissionStep = lifecycle_pb2.DECOMMISSION_STEP_UNSPECIFIED
    hardware: supply_chain_pb2.HardwareIdentity | None = None
    decided_by: str = ""
    #: The node's current hardware.
    old_hardware: supply_chain_pb2.HardwareIdentity | None = field(default=None)
    #: For QUARANTINE: whether the node must pass attestation before it can be released.
    requires_attestation: bool = False
    #: For transitions that end a quarantine: the time of the node's last verification, if still valid, and whether the
    #: caller overrides the attestation requirement.
    verified_ms: int | None = None
    overrides_attestation: bool = False
    #: For RECOVER: the node's last report. Recovering acknowledges the failed updates in this report.
    report: node_pb2.ActualState | None = None


def apply_transition(
    current_state: lifecycle_pb2.LifecycleState | None, request: TransitionRequest, now_ms: int
) -> lifecycle_pb2.LifecycleState:
    """Applies a transition and returns the new lifecycle state.

    Raises:
        InvalidWrite: If a request field is missing or not allowed.
        WrongState: If the node's current state does not allow the transition.
    """
    _validate_request(request, now_ms)
    accepted_failures = {} if current_state is None else dict(current_state.accepted_failures)
    if request.transition is _Trigger.RECOVER and current_state is not None and request.report is not None:
        accepted_failures = {name: update.start_time for name, update in failed_updates(request.report).items()}
        displayed_state = display_lifecycle(current_state, request.report)
        current_state = (
            displayed_state if get_lifecycle_stage(displayed_state) is LifecycleStage.DEGRADED else current_state
        )
    old_stage = get_lifecycle_stage(current_state)
    transition = TRANSITIONS.get((old_stage, request.transition))
    if transition is None:
        allowed_names = ", ".join(trigger.name for trigger in allowed_transitions(old_stage)) or "none"
        raise WrongState(
            f"{request.transition.name} is not allowed from {old_stage.name}; allowed transitions: {allowed_names}",
            phase=old_stage.value[0],
            state=old_stage.name,
            legal=allowed_names,
        )
    if request.transition in _ENDS_QUARANTINE:
        _check_attested(current_state, request)
    new_state = lifecycle_pb2.LifecycleState(
        phase=transition.to.phase,
        state=transition.to.state,
        last_transition_time=timestamp(now_ms),
        reason=request.reason,
        decided_by=request.decided_by,
        accepted_failures=accepted_failures,
    )
    if current_state is not None:
        new_state.previous_phase = current_state.phase
        new_state.previous_state = current_state.state
    if request.expire_ms is not None:
        new_state.expire_time.FromMilliseconds(request.expire_ms)
    new_state.exit_condition = request.exit_condition
    new_state.requires_attestation = request.requires_attestation
    if request.transition is _Trigger.REPLACE_HARDWARE and request.old_hardware is not None:
        new_state.replaced_hardware.CopyFrom(request.old_hardware)
    if current_state is not None and old_stage is LifecycleStage.DECOMMISSIONING_GRACEFUL:
        _advance_checklist(new_state, current_state, request)
    if current_state is not None and old_stage in (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED):
        _track_wipe(new_state, current_state, request)
    elif transition.to is LifecycleStage.DECOMMISSIONING_EMERGENCY:
        new_state.wipe_not_confirmed = True
    return new_state


def end_expired_maintenance(
    lifecycle: lifecycle_pb2.LifecycleState | None, now_ms: int
) -> lifecycle_pb2.LifecycleState | None:
    """Returns the new lifecycle state if the node's maintenance has expired, otherwise None."""
    if lifecycle is None or get_lifecycle_stage(lifecycle) not in MAINTENANCE:
        return None
    if not lifecycle.HasField("expire_time") or now_ms < lifecycle.expire_time.ToMilliseconds():
        return None
    reason = "maintenance expired without being completed or extended"
    return apply_transition(lifecycle, TransitionRequest(_Trigger.LEAVE_MAINTENANCE, reason), now_ms)


def accepts_command(recorded: lifecycle_pb2.LifecycleState | None, action: command_pb2.Action) -> bool:
    """Returns whether a node's stage allows a new command with `action`."""
    return get_lifecycle_stage(recorded) not in get_rejecting_stages(action)


def get_rejecting_stages(action: command_pb2.Action) -> frozenset[LifecycleStage]:
    """Returns the stages in which a node gets no new command with `action`."""
    if action.HasField("apply_desired_state"):
        return COMMAND_ONLY_STAGES
    # Collecting logs is also read-only, but an isolated node cannot upload the archive.
    is_diagnostic = action.WhichOneof("action") in ("ping", "refresh_inventory") or action.run_script.read_only
    return frozenset() if is_diagnostic else ISOLATED


def accepts_desired_state(lifecycle: lifecycle_pb2.LifecycleState | None) -> bool:
    """Returns whether a node's stage allows it to converge on its desired state automatically."""
    return get_lifecycle_stage(lifecycle) not in COMMAND_ONLY_STAGES


def _validate_request(request: TransitionRequest, now_ms: int) -> None:
    if not request.reason and request.transition in NEEDS_REASON:
        raise InvalidWrite(f"{request.transition.name} requires a reason", field="reason")
    provided_fields = {
        "expire_time": request.expire_ms is not None,
        "exit_condition": bool(request.exit_condition),
        "step": bool(request.step),
        "hardware": request.hardware is not None,
    }
    for name, is_given in provided_fields.items():
        is_needed = name == _REQUIRED_FIELDS.get(request.transition)
        if is_needed != is_given:
            text = f"requires {name}" if is_needed else f"does not accept {name}"
            raise InvalidWrite(f"{request.transition.name} {text}", field=name)
    if request.overrides_attestation and request.transition not in _ENDS_QUARANTINE:
        raise InvalidWrite(
            f"{request.transition.name} does not accept override_attestation", field="override_attestation"
        )
    if request.overrides_attestation and not request.reason:
        raise InvalidWrite("override_attestation requires a reason", field="reason")
    if request.step and request.step not in (*CHECKLIST, _WIPED):
        raise InvalidWrite(f"unknown decommissioning step {request.step}", field="step")
    if request.expire_ms is None:
        return
    if not now_ms < request.expire_ms <= now_ms + MAX_MAINTENANCE_S * 1000:
        max_days = MAX_MAINTENANCE_S // 86_400
        raise InvalidWrite(f"expire_time must be in the future and within {max_days} days", field="expire_time")


def _check_attested(current_state: lifecycle_pb2.LifecycleState | None, request: TransitionRequest) -> None:
    """Raises `WrongState` if the node failed attestation and has not passed since, unless the request overrides the
    check.
    """
    if current_state is None or not current_state.requires_attestation or request.overrides_attestation:
        return
    quarantined_ms = current_state.last_transition_time.ToMilliseconds()
    if request.verified_ms is None or request.verified_ms <= quarantined_ms:
        raise WrongState(
            "the node failed attestation and has not been verified since; fix the cause and run "
            "'souverixctl create attestation NODE --wait' before releasing it, or set "
            "override_attestation with a reason",
            phase="QUARANTINED",
            state="",
            missing="attestation",
        )


def _advance_checklist(
    new_state: lifecycle_pb2.LifecycleState, current_state: lifecycle_pb2.LifecycleState, request: TransitionRequest
) -> None:
    """Carries the completed checklist steps over to `new_state` and adds the requested step.

    Raises:
        WrongState: If the step is not on the checklist or is already confirmed, or if the node is retired with steps
            remaining.
    """
    completed_steps = list(current_state.completed_steps)
    step_enum = lifecycle_pb2.DecommissionStep
    if request.step:
        if request.step == _WIPED:
            raise WrongState("a wipe can only be confirmed after an emergency decommissioning")
        if request.step in completed_steps:
            raise WrongState(f"{step_enum.Name(request.step)} is already confirmed", step=step_enum.Name(request.step))
        completed_steps.append(request.step)
    remaining_steps = [step_enum.Name(step) for step in CHECKLIST if step not in completed_steps]
    if request.transition is _Trigger.RETIRE and remaining_steps:
        raise WrongState(
            f"cannot retire the node while decommissioning steps remain: {', '.join(remaining_steps)}; "
            "confirm them with CONFIRM_DECOMMISSION_STEP",
            phase="DECOMMISSIONING",
            state=LifecycleStage.DECOMMISSIONING_GRACEFUL.name,
            missing=",".join(remaining_steps),
        )
    new_state.completed_steps.extend(completed_steps)


def _track_wipe(
    new_state: lifecycle_pb2.LifecycleState, current_state: lifecycle_pb2.LifecycleState, request: TransitionRequest
) -> None:
    """Carries the pending wipe flag over to `new_state`, and clears the flag if the request confirms the wipe.

    Raises:
        WrongState: If the request confirms a different step, or no wipe is pending.
    """
    new_state.completed_steps.extend(current_state.completed_steps)
    new_state.wipe_not_confirmed = current_state.wipe_not_confirmed
    if not request.step:
        return
    if request.step != _WIPED or not current_state.wipe_not_confirmed:
        raise WrongState(
            "after an emergency decommissioning, only DECOMMISSION_STEP_WIPED can be confirmed, and "
            "only once; the other steps apply to graceful decommissioning"
        )
    new_state.completed_steps.append(_WIPED)
    new_state.wipe_not_confirmed = False
