"""Tests which violations of a domain's rules cause quarantine, and after how long."""

import math
from datetime import timedelta
from typing import Any

import pytest

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.quarantine import DRIFT_AFTER_S, Breach, grace_period_s, quarantine_for_breach
from controller.fleet.lifecycle.stages import LifecycleStage
from souverix.v1 import domain_pb2
from tests.unit.controller.fleet.lifecycle.known_nodes import FAILED, OK, node_records

RULES = domain_pb2.QuarantineRules(drift_score=20, failed_after=timedelta(minutes=30))


@pytest.mark.parametrize(
    ("rules", "drift_s", "failed_s"),
    [
        ({}, math.inf, math.inf),
        ({"drift_score": 20}, DRIFT_AFTER_S, math.inf),
        ({"drift_score": 20, "drift_after": timedelta(hours=6)}, 21_600, math.inf),
        ({"drift_after": timedelta(hours=6)}, math.inf, math.inf),
        ({"failed_after": timedelta(minutes=30)}, math.inf, 1800),
    ],
)
def test_violation_is_tolerated_indefinitely_without_a_rule(
    rules: dict[str, Any], drift_s: float, failed_s: float
) -> None:
    given = domain_pb2.QuarantineRules(**rules)
    assert grace_period_s(given, Breach.DRIFT_TOO_HIGH) == drift_s
    assert grace_period_s(given, Breach.HEALTH_FAILED) == failed_s


def test_reason_and_exit_condition_describe_the_violation() -> None:
    failed = quarantine_for_breach(node_records(LifecycleStage.DEGRADED, health=FAILED), RULES, Breach.HEALTH_FAILED, 0)
    assert failed is not None
    assert failed.reason == "health FAILED for 1800 s: disk full"
    drifting = quarantine_for_breach(node_records(LifecycleStage.ACTIVE), RULES, Breach.DRIFT_TOO_HIGH, 25)
    assert drifting is not None
    assert drifting.reason == "drift score 20 or more for 3600 s, now 25"
    assert drifting.exit_condition == "the node's drift score is below 20"


def test_resolved_violation_causes_no_quarantine() -> None:
    assert (
        quarantine_for_breach(node_records(LifecycleStage.ACTIVE, health=OK), RULES, Breach.HEALTH_FAILED, 25) is None
    )
    assert (
        quarantine_for_breach(node_records(LifecycleStage.ACTIVE, health=FAILED), RULES, Breach.DRIFT_TOO_HIGH, 19)
        is None
    )
    away = node_records(LifecycleStage.ACTIVE, Mode.AUTONOMOUS, FAILED)
    assert quarantine_for_breach(away, RULES, Breach.HEALTH_FAILED, 0) is None


def test_a_report_from_before_an_operators_decision_does_not_undo_it() -> None:
    hlcs = (9, 2, 3)
    released = node_records(LifecycleStage.ACTIVE, health=FAILED, hlcs=hlcs, decided_by="user:alice")
    assert quarantine_for_breach(released, RULES, Breach.HEALTH_FAILED, 0) is None
    degraded = node_records(LifecycleStage.DEGRADED, health=FAILED, hlcs=hlcs, decided_by="controller:c")
    assert quarantine_for_breach(degraded, RULES, Breach.HEALTH_FAILED, 0) is not None
