"""Finds the lifecycle transitions that follow from a node's facts without a request: enrollment, activation, and
changes of health. The table of allowed transitions is in `controller/fleet/lifecycle/stages.py`.

A fact counts only if it is newer than the present lifecycle state. So facts that an operator already knew do not undo
the operator's decision, and facts about replaced hardware do not count for the new hardware.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple, TypeVar

from google.protobuf.message import Message

from controller.fleet.connectivity.spectrum import VISIT_COMPLETE, Mode
from controller.fleet.facts import Facts, state_of
from controller.fleet.lifecycle.stages import Stage, Trigger, stage_of
from controller.fleet.lifecycle.transitions import TransitionRequest
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.clock import ms_to_hlc
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.formatting import enum_field_name
from souverix.settings.declaration import one_of
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2

M = TypeVar("M", bound=Message)

#: Who makes a lifecycle transition: the controller by evidence, or operators and their programs.
AUTOMATIC = "automatic"
BY_OPERATOR = "by-operator"

#: The type of a setting that names one of the two.
Decider = Annotated[str, one_of(AUTOMATIC, BY_OPERATOR)]

#: Most characters of the node's own text in a reason. The report contains the full text.
MAX_REASON_CHARS = 200

#: Modes in which the agent has been admitted.
ADMITTED: Final[frozenset[int]] = frozenset(
    {Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING}
)

#: Modes in which the last report describes the present. A returning node may still replay old reports, and nothing is
#: known of a node without a link.
CURRENT: Final[frozenset[int]] = frozenset({Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED})

#: Modes in which a node would report a change now.
LINKED: Final[frozenset[int]] = frozenset({Mode.LIVE, Mode.DELAYED})

#: Nodes report only changes. So the last report of a node that has been linked for this long counts as at most this
#: old. This is the default interval at which agents poll their nodes.
REPORTED_WITHIN_MS: Final = 300_000

#: Stages that a node can leave by evidence.
AUTOMATIC_STAGES: Final = frozenset(
    {Stage.PROVISIONING, Stage.ENROLLED, Stage.ACTIVE, Stage.DEGRADED}
)

_UNHEALTHY: Final = frozenset({node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED})

#: Health with which a node is activated. A node that does not report its health is accepted.
_ACCEPTABLE: Final = frozenset({node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNSPECIFIED})


@dataclass(frozen=True, slots=True)
class Automation:
    """Who makes which transitions, and how long health must last to cause one."""

    #: PROVISIONING to ENROLLED.
    enrollment: Decider = AUTOMATIC
    #: ENROLLED to ACTIVE.
    activation: Decider = AUTOMATIC
    #: ACTIVE to DEGRADED and back.
    health: Decider = AUTOMATIC
    #: Time for which health must be bad until the node counts as degraded. It is longer than a restart of the node's
    #: software, and longer than the end of a replay.
    degrade_after_s: float = 30.0
    #: Time for which health must be good until the node counts as recovered. A node that fails again within this time
    #: has not recovered.
    recover_after_s: float = 60.0


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The known facts about one node. The stamps are those of the hybrid logical clock. If there is no such fact, its
    message is empty and its stamp 0.
    """

    recorded: lifecycle_pb2.LifecycleState
    recorded_stamp: int
    #: When the node was last registered, or its hardware was last replaced. Only used for an ENROLLED node.
    provisioned_stamp: int
    link: connectivity_pb2.LinkState
    link_stamp: int
    report: node_pb2.ActualState
    #: Later than the report itself, if the node has been linked since (`REPORTED_WITHIN_MS`).
    report_stamp: int


def facts_of(
    facts: Facts,
    domain: str,
    subject: str,
    history: Callable[[str, Aspect], Sequence[Write]],
    now_ms: int,
) -> NodeFacts | None:
    """Returns the facts about a node, or None if evidence cannot change its stage. `history` returns the transitions of
    a subject's aspect, in order.
    """
    effective_stamp = state_of(facts).effective_stamp

    def recorded(aspect: Aspect, empty: M) -> tuple[M, int]:
        key = Key(domain, subject, aspect)
        write = facts.winner(key)
        return (write.body(), effective_stamp(key, write)) if write is not None else (empty, 0)

    lifecycle = recorded(LIFECYCLE, lifecycle_pb2.LifecycleState())
    stage = stage_of(lifecycle[0])
    if stage not in AUTOMATIC_STAGES:
        return None
    link = recorded(LINK_STATE, connectivity_pb2.LinkState())
    report = recorded(ACTUAL_STATE, node_pb2.ActualState())
    settled_ms = now_ms - REPORTED_WITHIN_MS
    if report[1] and link[0].mode in LINKED and link[0].since.ToMilliseconds() <= settled_ms:
        report = report[0], max(report[1], ms_to_hlc(settled_ms))
    if report[1] and link[0].reason == VISIT_COMPLETE:
        # At the end of a complete visit, the node had nothing else to report.
        report = report[0], max(report[1], ms_to_hlc(link[0].last_seen_time.ToMilliseconds()))
    provisioned = [0]
    if stage is Stage.ENROLLED and report[1]:
        key = Key(domain, subject, LIFECYCLE)
        provisioned += [
            effective_stamp(key, write)
            for write in history(subject, LIFECYCLE)
            if stage_of(write.body()) is Stage.PROVISIONING
        ]
    return NodeFacts(*lifecycle, max(provisioned), *link, *report)


def is_stable(recorded: lifecycle_pb2.LifecycleState, report: node_pb2.ActualState) -> bool:
    """Tells whether evidence cannot change the stage of a node until the node or its link reports something else."""
    stage = stage_of(recorded)
    return stage not in AUTOMATIC_STAGES or (
        stage is Stage.ACTIVE and report.runtime.health not in _UNHEALTHY
    )


class PendingTransition(NamedTuple):
    """A transition that is due if its evidence lasts for `after_s` seconds."""

    transition: Trigger
    after_s: float
    reason: str


def immediate_transitions(facts: NodeFacts, automation: Automation) -> list[TransitionRequest]:
    """Returns the transitions that are due now, in order: enrollment, activation."""
    requests: list[TransitionRequest] = []
    stage, link = stage_of(facts.recorded), facts.link
    provisioned = facts.provisioned_stamp
    if stage is Stage.PROVISIONING:
        provisioned = facts.recorded_stamp
        is_admitted = facts.link_stamp > provisioned and link.mode in ADMITTED
        if automation.enrollment != AUTOMATIC or not is_admitted:
            return requests
        reason = f"{Mode(link.mode).name}, {link.reason or 'no reason was recorded'}"[
            :MAX_REASON_CHARS
        ]
        requests.append(TransitionRequest(Trigger.ENROLL, f"its agent was admitted: {reason}"))
        stage = Stage.ENROLLED
    if (
        stage is Stage.ENROLLED
        and automation.activation == AUTOMATIC
        and has_current_report(facts, provisioned)
        and facts.report.runtime.health in _ACCEPTABLE
    ):
        versions = (f", {e.name} {e.version}" for e in facts.report.components if e.version)
        reason = f"health {_format_health(facts)}"
        reason += "".join(versions)[:MAX_REASON_CHARS]
        requests.append(TransitionRequest(Trigger.ACTIVATE, f"its agent reports: {reason}"))
    return requests


def pending_transition(facts: NodeFacts, automation: Automation) -> PendingTransition | None:
    """Returns the transition that the node's health suggests, or None. Good health only ends a degradation that was
    caused by health. It does not undo a failed update, or a degradation that an operator declared.
    """
    if automation.health != AUTOMATIC or not has_current_report(facts, facts.recorded_stamp):
        return None
    recorded, runtime = facts.recorded, facts.report.runtime
    stage = stage_of(recorded)
    by_health = (
        recorded.decided_by.startswith("controller:")
        and recorded.previous_phase == Stage.ACTIVE.phase
    )
    if stage is Stage.ACTIVE and runtime.health in _UNHEALTHY:
        transition, after_s = Trigger.DEGRADE, automation.degrade_after_s
    elif stage is Stage.DEGRADED and runtime.health == node_pb2.RUNTIME_HEALTH_OK and by_health:
        transition, after_s = Trigger.RECOVER, automation.recover_after_s
    else:
        return None
    reason = f"health {_format_health(facts)} for {after_s:g} s"
    reason += f": {runtime.health_reason[:MAX_REASON_CHARS]}" if runtime.health_reason else ""
    return PendingTransition(transition, after_s, reason)


def has_current_report(facts: NodeFacts, stamp: int) -> bool:
    """Tells whether there is a report that is newer than `stamp` and describes the present."""
    return facts.link.mode in CURRENT and facts.report_stamp > stamp


def counts_later(facts: NodeFacts) -> bool:
    """Tells whether the last report does not count yet, but will if nothing changes."""
    is_older = 0 < facts.report_stamp <= facts.recorded_stamp
    return is_older and facts.link.mode in LINKED and not is_stable(facts.recorded, facts.report)


def _format_health(facts: NodeFacts) -> str:
    return enum_field_name(facts.report.runtime, "health") or "not told"
