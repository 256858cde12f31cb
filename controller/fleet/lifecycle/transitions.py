"""Checks a requested lifecycle transition of a node and returns the new state. The table of stages is in
`controller/fleet/lifecycle/stages.py`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from controller.fleet.facts import timestamp
from controller.fleet.lifecycle.stages import (
    COMMAND_ONLY_STAGES,
    ISOLATED,
    MAINTENANCE,
    TRANSITIONS,
    Stage,
    Trigger,
    legal_from,
    stage_of,
)
from controller.fleet.lifecycle.updates import failed_updates, shown_lifecycle
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import lifecycle_pb2, node_pb2, supply_chain_pb2

_T = Trigger

#: Longest maintenance. A node that is away for longer should be in another lifecycle phase.
MAX_MAINTENANCE_S = 90 * 24 * 3600

#: Transitions that require a reason, because others read it when they decide what to do next.
NEEDS_REASON: Final = frozenset({
    _T.QUARANTINE, _T.RELEASE_FROM_QUARANTINE, _T.BEGIN_DECOMMISSION,
    _T.BEGIN_EMERGENCY_DECOMMISSION,
})  # fmt: skip

#: The detail that a transition needs. The others need none.
_DETAIL: Final = {
    _T.ENTER_MAINTENANCE: "expire_time",
    _T.ENTER_UNSCHEDULED_MAINTENANCE: "expire_time",
    _T.QUARANTINE: "exit_condition",
    _T.CONFIRM_DECOMMISSION_STEP: "step",
    _T.REPLACE_HARDWARE: "hardware",
}

#: The checklist of a graceful decommissioning, from the requirements, in the usual order.
CHECKLIST: Final[tuple[lifecycle_pb2.DecommissionStep, ...]] = (
    lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED,
    lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED,
    lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED,
    lifecycle_pb2.DECOMMISSION_STEP_AUDIT_CLOSED,
)

_WIPED: Final = lifecycle_pb2.DECOMMISSION_STEP_WIPED

#: Actions that an isolated node still accepts. They read, and change nothing.
ALLOWED_IN_ISOLATION: Final = frozenset({"ping", "refresh_inventory"})

#: Transitions that end a quarantine. After a replacement of its hardware, a node must be enrolled and activated again.
_ENDS_QUARANTINE: Final = frozenset({_T.RELEASE_FROM_QUARANTINE, _T.REPLACE_HARDWARE})


@dataclass(frozen=True, slots=True)
class TransitionRequest:
    """A requested transition."""

    transition: Trigger
    reason: str = ""
    expire_ms: int | None = None
    exit_condition: str = ""
    step: lifecycle_pb2.DecommissionStep = lifecycle_pb2.DECOMMISSION_STEP_UNSPECIFIED
    hardware: supply_chain_pb2.HardwareIdentity | None = None
    decided_by: str = ""
    #: The node's present hardware.
    old_hardware: supply_chain_pb2.HardwareIdentity | None = field(default=None)
    #: For a quarantine: a successful attestation is required to end it.
    requires_attestation: bool = False
    #: For transitions that end a quarantine: when the node was last verified, if that is still valid, and whether the
    #: caller skips this requirement.
    verified_ms: int | None = None
    overrides_attestation: bool = False
    #: For a recovery: the node's last report, whose failed updates it accepts.
    report: node_pb2.ActualState | None = None


def transit(
    recorded: lifecycle_pb2.LifecycleState | None, request: TransitionRequest, now_ms: int
) -> lifecycle_pb2.LifecycleState:
    """Returns the state after a transition. Raises `InvalidWrite` if a field is missing or not allowed, and
    `WrongState` if the transition is not possible now.
    """
    _check_details(request, now_ms)
    accepted = {} if recorded is None else dict(recorded.accepted_failures)
    if request.transition is _T.RECOVER and recorded is not None and request.report is not None:
        accepted = {name: each.start_time for name, each in failed_updates(request.report).items()}
        shown = shown_lifecycle(recorded, request.report)
        recorded = shown if stage_of(shown) is Stage.DEGRADED else recorded
    before = stage_of(recorded)
    transition = TRANSITIONS.get((before, request.transition))
    if transition is None:
        legal = ", ".join(t.name for t in legal_from(before)) or "none"
        raise WrongState(
            f"{request.transition.name} does not lead on from {before.name}; legal there: {legal}",
            phase=before.value[0],
            state=before.name,
            legal=legal,
        )
    if request.transition in _ENDS_QUARANTINE:
        _check_attested(recorded, request)
    new_state = lifecycle_pb2.LifecycleState(
        phase=transition.to.phase,
        state=transition.to.state,
        last_transition_time=timestamp(now_ms),
        reason=request.reason,
        decided_by=request.decided_by,
        accepted_failures=accepted,
    )
    if recorded is not None:
        new_state.previous_phase = recorded.phase
        new_state.previous_state = recorded.state
    if request.expire_ms is not None:
        new_state.expire_time.FromMilliseconds(request.expire_ms)
    new_state.exit_condition = request.exit_condition
    new_state.requires_attestation = request.requires_attestation
    if request.transition is _T.REPLACE_HARDWARE and request.old_hardware is not None:
        new_state.replaced_hardware.CopyFrom(request.old_hardware)
    if recorded is not None and before is Stage.DECOMMISSIONING_GRACEFUL:
        _advance_checklist(new_state, recorded, request)
    if recorded is not None and before in (Stage.DECOMMISSIONING_EMERGENCY, Stage.RETIRED):
        _note_wipe(new_state, recorded, request)
    elif transition.to is Stage.DECOMMISSIONING_EMERGENCY:
        new_state.wipe_not_confirmed = True
    return new_state


def expired(
    recorded: lifecycle_pb2.LifecycleState | None, now_ms: int
) -> lifecycle_pb2.LifecycleState | None:
    """Returns the state after a maintenance that has expired; None if the node is in no such maintenance."""
    if recorded is None or stage_of(recorded) not in MAINTENANCE:
        return None
    if not recorded.HasField("expire_time") or now_ms < recorded.expire_time.ToMilliseconds():
        return None
    reason = "maintenance expired: nobody ended or extended it"
    return transit(recorded, TransitionRequest(_T.LEAVE_MAINTENANCE, reason), now_ms)


def takes_command(recorded: lifecycle_pb2.LifecycleState | None, action: str) -> bool:
    """Tells whether a new command may be sent to a node. `action` is the name of the kind of action."""
    return stage_of(recorded) not in ISOLATED or action in ALLOWED_IN_ISOLATION


def takes_desired_state(recorded: lifecycle_pb2.LifecycleState | None) -> bool:
    """Tells whether a node may change by itself to what is desired, without a command."""
    return stage_of(recorded) not in COMMAND_ONLY_STAGES


def _check_details(request: TransitionRequest, now_ms: int) -> None:
    if not request.reason and request.transition in NEEDS_REASON:
        raise InvalidWrite(f"{request.transition.name} needs a reason", field="reason")
    details = {
        "expire_time": request.expire_ms is not None,
        "exit_condition": bool(request.exit_condition),
        "step": bool(request.step),
        "hardware": request.hardware is not None,
    }
    for name, is_given in details.items():
        is_needed = name == _DETAIL.get(request.transition)
        if is_needed != is_given:
            text = f"needs {name}" if is_needed else f"takes no {name}; leave it out"
            raise InvalidWrite(f"{request.transition.name} {text}", field=name)
    if request.overrides_attestation and request.transition not in _ENDS_QUARANTINE:
        raise InvalidWrite(
            f"{request.transition.name} takes no override_attestation; leave it out",
            field="override_attestation",
        )
    if request.overrides_attestation and not request.reason:
        raise InvalidWrite("override_attestation needs a reason", field="reason")
    if request.step and request.step not in (*CHECKLIST, _WIPED):
        raise InvalidWrite(f"step {request.step} is none of the checklist", field="step")
    if request.expire_ms is None:
        return
    if not now_ms < request.expire_ms <= now_ms + MAX_MAINTENANCE_S * 1000:
        days = MAX_MAINTENANCE_S // 86_400
        raise InvalidWrite(
            f"expire_time must be ahead, by at most {days} days", field="expire_time"
        )


def _check_attested(
    recorded: lifecycle_pb2.LifecycleState | None, request: TransitionRequest
) -> None:
    """Checks that a node whose attestation failed has been verified since, unless the caller overrides this."""
    if recorded is None or not recorded.requires_attestation or request.overrides_attestation:
        return
    since_ms = recorded.last_transition_time.ToMilliseconds()
    if request.verified_ms is None or request.verified_ms <= since_ms:
        raise WrongState(
            "its attestation failed, and it was not verified since: put right what is wrong, have it attest with "
            "'souverixctl create attestation NODE --wait', and release it then; or override that "
            "(override_attestation) with a reason",
            phase="QUARANTINED",
            state="",
            missing="attestation",
        )


def _advance_checklist(
    new_state: lifecycle_pb2.LifecycleState,
    recorded: lifecycle_pb2.LifecycleState,
    request: TransitionRequest,
) -> None:
    """Copies the completed steps and adds the new one. Raises `WrongState` if a step is confirmed twice, or if a node
    is retired before all steps are completed.
    """
    completed = list(recorded.completed_steps)
    names = lifecycle_pb2.DecommissionStep
    if request.step:
        if request.step == _WIPED:
            raise WrongState("only a node that is decommissioned in an emergency wipes itself")
        if request.step in completed:
            raise WrongState(
                f"{names.Name(request.step)} is confirmed already", step=names.Name(request.step)
            )
        completed.append(request.step)
    open_steps = [names.Name(step) for step in CHECKLIST if step not in completed]
    if request.transition is _T.RETIRE and open_steps:
        raise WrongState(
            f"steps are left before it may be retired: {', '.join(open_steps)}; confirm them with "
            "CONFIRM_DECOMMISSION_STEP",
            phase="DECOMMISSIONING",
            state=Stage.DECOMMISSIONING_GRACEFUL.name,
            missing=",".join(open_steps),
        )
    new_state.completed_steps.extend(completed)


def _note_wipe(
    new_state: lifecycle_pb2.LifecycleState,
    recorded: lifecycle_pb2.LifecycleState,
    request: TransitionRequest,
) -> None:
    """Keeps whether a node must still wipe itself, until this is confirmed. Raises `WrongState` if another step is
    confirmed, or if no wipe is pending.
    """
    new_state.completed_steps.extend(recorded.completed_steps)
    new_state.wipe_not_confirmed = recorded.wipe_not_confirmed
    if not request.step:
        return
    if request.step != _WIPED or not recorded.wipe_not_confirmed:
        raise WrongState(
            "after an emergency, only DECOMMISSION_STEP_WIPED is confirmed, once; the checklist is for a graceful "
            "decommissioning"
        )
    new_state.completed_steps.append(_WIPED)
    new_state.wipe_not_confirmed = False
