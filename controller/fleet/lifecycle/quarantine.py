"""Quarantines nodes by the rules of their domain (`QuarantineRules`): for high drift, or for failed health."""

from __future__ import annotations

import enum
import math
from typing import Final

from google.protobuf.duration_pb2 import Duration

from controller.fleet.lifecycle.evidence import MAX_REASON_CHARS, NodeFacts, has_current_report
from controller.fleet.lifecycle.stages import Stage, Trigger, stage_of
from controller.fleet.lifecycle.transitions import TransitionRequest
from souverix.v1 import domain_pb2, node_pb2

#: How long a drift score must last if the rules do not say it. A change of policy raises the score of all nodes at
#: once, and they need time to follow it.
DRIFT_AFTER_S: Final = 3600.0

#: Stages in which the rules apply. In others, somebody works on the node already.
SERVING: Final = frozenset({Stage.ACTIVE, Stage.DEGRADED})


class Breach(enum.Enum):
    """A violation of the quarantine rules."""

    DRIFT_TOO_HIGH = "its drift score is too high"
    HEALTH_FAILED = "it reports the health FAILED"


def tolerated_s(rules: domain_pb2.QuarantineRules, breach: Breach) -> float:
    """Returns for how long a breach may last. It is infinite if there is no rule about it."""
    if breach is Breach.HEALTH_FAILED:
        return _seconds(rules.failed_after) or math.inf
    return (_seconds(rules.drift_after) or DRIFT_AFTER_S) if rules.drift_score else math.inf


def quarantine(
    facts: NodeFacts, rules: domain_pb2.QuarantineRules, breach: Breach, drift_score: float
) -> TransitionRequest | None:
    """Returns the transition to quarantine for a breach that was tolerated for long enough, or None if the facts do not
    show the breach. Reports older than an operator's decision, such as a release, are ignored.
    """
    recorded, runtime = facts.recorded, facts.report.runtime
    by_controller = recorded.decided_by.startswith("controller:")
    if stage_of(recorded) not in SERVING or not has_current_report(
        facts, 0 if by_controller else facts.recorded_stamp
    ):
        return None
    duration_text = f"for {tolerated_s(rules, breach):g} s"
    if breach is Breach.HEALTH_FAILED and runtime.health == node_pb2.RUNTIME_HEALTH_FAILED:
        reason = f"health FAILED {duration_text}"
        reason += f": {runtime.health_reason[:MAX_REASON_CHARS]}" if runtime.health_reason else ""
        return TransitionRequest(Trigger.QUARANTINE, reason, exit_condition="its health is OK")
    if breach is Breach.DRIFT_TOO_HIGH and 0 < rules.drift_score <= drift_score:
        reason = f"drift score {rules.drift_score} or more {duration_text}, now {drift_score:g}"
        exit_condition = f"its drift score is below {rules.drift_score}"
        return TransitionRequest(Trigger.QUARANTINE, reason, exit_condition=exit_condition)
    return None


def _seconds(span: Duration) -> float:
    return span.seconds + span.nanos / 1e9
