"""Quarantines nodes with high drift or failed health, according to their domain's `QuarantineRules`."""

import enum
import math
from typing import Final

from google.protobuf.duration_pb2 import Duration

from controller.fleet.lifecycle.evidence import MAX_REASON_CHARS, LifecycleEvidence, has_current_report
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest
from souverix.v1 import domain_pb2, node_pb2

#: Default grace period for a high drift score. A policy change raises every node's score simultaneously, and the nodes
#: need time to converge.
DRIFT_AFTER_S: Final = 3600.0

#: Stages in which the rules apply. In other stages, the node is not serving or is already being worked on.
SERVING_STAGES: Final = frozenset({LifecycleStage.ACTIVE, LifecycleStage.DEGRADED})


class Breach(enum.Enum):
    """A violation of the quarantine rules."""

    DRIFT_TOO_HIGH = "the node's drift score is too high"
    HEALTH_FAILED = "the node reports FAILED health"


def grace_period_s(rules: domain_pb2.QuarantineRules, breach: Breach) -> float:
    """Returns the grace period for a rule violation, or infinity if the rule is not enabled."""
    if breach is Breach.HEALTH_FAILED:
        return _seconds(rules.failed_after) or math.inf
    return (_seconds(rules.drift_after) or DRIFT_AFTER_S) if rules.drift_score else math.inf


def quarantine_for_breach(
    evidence: LifecycleEvidence, rules: domain_pb2.QuarantineRules, breach: Breach, drift_score: float
) -> TransitionRequest | None:
    """Builds the request to quarantine a node whose grace period has passed, or returns None if the breach has ended.

    Args:
        evidence: The node's lifecycle state and last report. A report that predates an operator's decision, such as a
            release from quarantine, is ignored.
        rules: The domain's quarantine rules.
        breach: The rule violation whose grace period has passed.
        drift_score: The node's current drift score.
    """
    lifecycle, runtime = evidence.recorded, evidence.report.runtime
    by_controller = lifecycle.decided_by.startswith("controller:")
    if get_lifecycle_stage(lifecycle) not in SERVING_STAGES or not has_current_report(
        evidence, 0 if by_controller else evidence.recorded_hlc
    ):
        return None
    duration_text = f"for {grace_period_s(rules, breach):g} s"
    if breach is Breach.HEALTH_FAILED and runtime.health == node_pb2.RUNTIME_HEALTH_FAILED:
        reason = f"health FAILED {duration_text}"
        reason += f": {runtime.health_reason[:MAX_REASON_CHARS]}" if runtime.health_reason else ""
        return TransitionRequest(LifecycleTrigger.QUARANTINE, reason, exit_condition="the node's health is OK")
    if breach is Breach.DRIFT_TOO_HIGH and 0 < rules.drift_score <= drift_score:
        reason = f"drift score {rules.drift_score} or more {duration_text}, now {drift_score:g}"
        exit_condition = f"the node's drift score is below {rules.drift_score}"
        return TransitionRequest(LifecycleTrigger.QUARANTINE, reason, exit_condition=exit_condition)
    return None


def _seconds(duration: Duration) -> float:
    return duration.seconds + duration.nanos / 1e9
