"""Derives automatic lifecycle transitions (enrollment, activation and health changes) from a node's link and reports.

Evidence is only used if it is newer than the current lifecycle state. Information that an operator already had
therefore cannot undo the operator's decision, and reports from replaced hardware do not apply to the new hardware.

The transition table is in `controller/fleet/lifecycle/stages.py`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

from google.protobuf.message import Message

from controller.fleet.connectivity.spectrum import VISIT_COMPLETE, Mode
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.clock import ms_to_hlc
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.formatting import enum_field_name
from souverix.settings.declaration import one_of
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2

#: Whether the controller performs a lifecycle transition automatically or leaves it to an operator.
AUTOMATIC = "automatic"
BY_OPERATOR = "by-operator"

#: The type of a setting that is either `AUTOMATIC` or `BY_OPERATOR`.
Decider = Annotated[str, one_of(AUTOMATIC, BY_OPERATOR)]

#: Maximum length of node-supplied text in a transition reason. The report contains the full text.
MAX_REASON_CHARS = 200

#: Connectivity modes in which the agent has been admitted.
ADMITTED_MODES: Final[frozenset[int]] = frozenset(
    {Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING}
)

#: Connectivity modes in which the last report is current. A returning node may still be replaying old reports, and a
#: disconnected node's state is unknown.
CURRENT_REPORT_MODES: Final[frozenset[int]] = frozenset({Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED})

#: Connectivity modes in which a node reports changes as they happen.
LINKED_MODES: Final[frozenset[int]] = frozenset({Mode.LIVE, Mode.DELAYED})

#: Nodes only report changes, so once a node has been connected for this long, its last report is treated as no older
#: than this. The value is the agent's default polling interval.
REPORTED_WITHIN_MS: Final = 300_000

#: Stages that a node can leave automatically.
AUTOMATIC_STAGES: Final = frozenset(
    {LifecycleStage.PROVISIONING, LifecycleStage.ENROLLED, LifecycleStage.ACTIVE, LifecycleStage.DEGRADED}
)

_UNHEALTHY_STATES: Final = frozenset({node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED})

#: Health values that allow activation. A node is not required to report its health.
_ACTIVATION_HEALTH: Final = frozenset({node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNSPECIFIED})


@dataclass(frozen=True, slots=True)
class Automation:
    """Which lifecycle transitions are automatic, and how long a health change must last to trigger a transition."""

    #: Who moves a node from PROVISIONING to ENROLLED.
    enrollment: Decider = AUTOMATIC
    #: Who moves a node from ENROLLED to ACTIVE.
    activation: Decider = AUTOMATIC
    #: Who moves a node between ACTIVE and DEGRADED.
    health: Decider = AUTOMATIC
    #: How long a node must be unhealthy before it is marked DEGRADED. Long enough to ride out a software restart or the
    #: end of a report replay.
    degrade_after_s: float = 30.0
    #: How long a degraded node must stay healthy before it returns to ACTIVE.
    recover_after_s: float = 60.0


@dataclass(frozen=True, slots=True)
class LifecycleEvidence:
    """A node's lifecycle state, link state and last report, each with its HLC timestamp.

    A missing record is represented by an empty message and timestamp 0.
    """

    recorded: lifecycle_pb2.LifecycleState
    recorded_hlc: int
    #: When the node was last registered, or its hardware was last replaced. Only used for an ENROLLED node.
    provisioned_timestamp: int
    link: connectivity_pb2.LinkState
    link_hlc: int
    report: node_pb2.ActualState
    #: When the report was last known to be current. Advances while the node stays connected (`REPORTED_WITHIN_MS`).
    report_hlc: int


def read_lifecycle_evidence(
    state_view: StateView,
    domain: str,
    subject: str,
    read_history: Callable[[str, Aspect], Sequence[Write]],
    now_ms: int,
) -> LifecycleEvidence | None:
    """Reads the evidence for a node's automatic transitions, or returns None if its stage has no such transitions.

    Args:
        state_view: The replicated state.
        domain: The node's domain.
        subject: The node's subject, "nodes/{id}".
        read_history: Returns the past writes to a subject's aspect, oldest first.
    """
    effective_hlc = committed_state(state_view).effective_hlc

    def read_with_timestamp[M: Message](aspect: Aspect, empty: M) -> tuple[M, int]:
        key = Key(domain, subject, aspect)
        write = state_view.winner(key)
        return (write.body(), effective_hlc(key, write)) if write is not None else (empty, 0)

    lifecycle = read_with_timestamp(LIFECYCLE, lifecycle_pb2.LifecycleState())
    stage = get_lifecycle_stage(lifecycle[0])
    if stage not in AUTOMATIC_STAGES:
        return None
    link = read_with_timestamp(LINK_STATE, connectivity_pb2.LinkState())
    report = read_with_timestamp(ACTUAL_STATE, node_pb2.ActualState())
    cutoff_ms = now_ms - REPORTED_WITHIN_MS
    if report[1] and link[0].mode in LINKED_MODES and link[0].since.ToMilliseconds() <= cutoff_ms:
        report = report[0], max(report[1], ms_to_hlc(cutoff_ms))
    if report[1] and link[0].reason == VISIT_COMPLETE:
        # The scheduled connection completed, so the report was still current when the node disconnected.
        report = report[0], max(report[1], ms_to_hlc(link[0].last_seen_time.ToMilliseconds()))
    provisioned_timestamps = [0]
    if stage is LifecycleStage.ENROLLED and report[1]:
        key = Key(domain, subject, LIFECYCLE)
        provisioned_timestamps += [
            effective_hlc(key, write)
            for write in read_history(subject, LIFECYCLE)
            if get_lifecycle_stage(write.body()) is LifecycleStage.PROVISIONING
        ]
    return LifecycleEvidence(*lifecycle, max(provisioned_timestamps), *link, *report)


def is_stable(lifecycle: lifecycle_pb2.LifecycleState, report: node_pb2.ActualState) -> bool:
    """Returns whether a node will stay in its stage until its report or link state changes."""
    stage = get_lifecycle_stage(lifecycle)
    return stage not in AUTOMATIC_STAGES or (
        stage is LifecycleStage.ACTIVE and report.runtime.health not in _UNHEALTHY_STATES
    )


class PendingTransition(NamedTuple):
    """A transition that becomes due once its condition has lasted for `after_s` seconds."""

    transition: LifecycleTrigger
    after_s: float
    reason: str


def immediate_transitions(evidence: LifecycleEvidence, automation: Automation) -> list[TransitionRequest]:
    """Returns the enrollment and activation transitions that are due now, in that order."""
    requests: list[TransitionRequest] = []
    stage, link = get_lifecycle_stage(evidence.recorded), evidence.link
    provisioned_timestamp = evidence.provisioned_timestamp
    if stage is LifecycleStage.PROVISIONING:
        provisioned_timestamp = evidence.recorded_hlc
        is_admitted = evidence.link_hlc > provisioned_timestamp and link.mode in ADMITTED_MODES
        if automation.enrollment != AUTOMATIC or not is_admitted:
            return requests
        reason = f"{Mode(link.mode).name}, {link.reason or 'no reason was recorded'}"[:MAX_REASON_CHARS]
        requests.append(TransitionRequest(LifecycleTrigger.ENROLL, f"agent admitted: {reason}"))
        stage = LifecycleStage.ENROLLED
    if (
        stage is LifecycleStage.ENROLLED
        and automation.activation == AUTOMATIC
        and has_current_report(evidence, provisioned_timestamp)
        and evidence.report.runtime.health in _ACTIVATION_HEALTH
    ):
        versions = (
            f", {component.name} {component.version}" for component in evidence.report.components if component.version
        )
        reason = f"health {_format_health(evidence)}"
        reason += "".join(versions)[:MAX_REASON_CHARS]
        requests.append(TransitionRequest(LifecycleTrigger.ACTIVATE, f"agent reported {reason}"))
    return requests


def find_pending_transition(evidence: LifecycleEvidence, automation: Automation) -> PendingTransition | None:
    """Returns the lifecycle transition that the node's reported health should trigger, or None.

    A node recovers automatically only if it was degraded because of its health, not by a failed update or an operator.
    """
    if automation.health != AUTOMATIC or not has_current_report(evidence, evidence.recorded_hlc):
        return None
    lifecycle, runtime = evidence.recorded, evidence.report.runtime
    stage = get_lifecycle_stage(lifecycle)
    was_degraded_by_health = (
        lifecycle.decided_by.startswith("controller:") and lifecycle.previous_phase == LifecycleStage.ACTIVE.phase
    )
    if stage is LifecycleStage.ACTIVE and runtime.health in _UNHEALTHY_STATES:
        transition, after_s = LifecycleTrigger.DEGRADE, automation.degrade_after_s
    elif stage is LifecycleStage.DEGRADED and runtime.health == node_pb2.RUNTIME_HEALTH_OK and was_degraded_by_health:
        transition, after_s = LifecycleTrigger.RECOVER, automation.recover_after_s
    else:
        return None
    reason = f"health {_format_health(evidence)} for {after_s:g} s"
    reason += f": {runtime.health_reason[:MAX_REASON_CHARS]}" if runtime.health_reason else ""
    return PendingTransition(transition, after_s, reason)


def has_current_report(evidence: LifecycleEvidence, timestamp: int) -> bool:
    """Returns whether the node has a current report that is newer than the HLC timestamp `timestamp`."""
    return evidence.link.mode in CURRENT_REPORT_MODES and evidence.report_hlc > timestamp


def will_report_become_current(evidence: LifecycleEvidence) -> bool:
    """Returns whether the node's last report will be accepted as current if the node stays connected.

    This applies to a report that predates the last lifecycle transition. Nodes report only changes, so a connected node
    that sends nothing new confirms its last report.
    """
    is_older = 0 < evidence.report_hlc <= evidence.recorded_hlc
    return is_older and evidence.link.mode in LINKED_MODES and not is_stable(evidence.recorded, evidence.report)


def _format_health(evidence: LifecycleEvidence) -> str:
    return enum_field_name(evidence.report.runtime, "health") or "unknown"
