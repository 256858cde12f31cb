"""Tests the automatic lifecycle transitions derived from a node's health and connectivity."""

import itertools
from typing import Any

import pytest

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.evidence import (
    ADMITTED_MODES,
    BY_OPERATOR,
    CURRENT_REPORT_MODES,
    Automation,
    LifecycleEvidence,
    find_pending_transition,
    immediate_transitions,
    is_stable,
    will_report_become_current,
)
from controller.fleet.lifecycle.stages import TRANSITIONS, LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from souverix.v1 import node_pb2
from tests.unit.controller.fleet.lifecycle.known_nodes import FAILED, OK, node_records

T = LifecycleTrigger
DEGRADED = node_pb2.RUNTIME_HEALTH_DEGRADED
HEALTHS: list[Any] = [None, *node_pb2.RuntimeHealth.values(), 99]
BY_HEALTH: dict[str, Any] = {"decided_by": "controller:c", "previous_phase": LifecycleStage.ACTIVE.phase}


def at_once(evidence: LifecycleEvidence, **automation: Any) -> list[LifecycleTrigger]:
    return [asked.transition for asked in immediate_transitions(evidence, Automation(**automation))]


def lean(evidence: LifecycleEvidence, **automation: Any) -> LifecycleTrigger | None:
    towards = find_pending_transition(evidence, Automation(**automation))
    return towards.transition if towards is not None else None


def test_transition_for_every_stage_and_evidence() -> None:
    for case in itertools.product(LifecycleStage, [None, *Mode], HEALTHS):
        stage, mode, health = case
        evidence = node_records(stage, mode, health, **BY_HEALTH)
        serves = mode in CURRENT_REPORT_MODES and health in (OK, node_pb2.RUNTIME_HEALTH_UNSPECIFIED)
        expected = []
        if stage is LifecycleStage.PROVISIONING and mode in ADMITTED_MODES:
            expected = [T.ENROLL, T.ACTIVATE] if serves else [T.ENROLL]
        elif stage is LifecycleStage.ENROLLED and serves:
            expected = [T.ACTIVATE]
        assert at_once(evidence) == expected, case
        towards = None
        if stage is LifecycleStage.ACTIVE and mode in CURRENT_REPORT_MODES and health in (DEGRADED, FAILED):
            towards = T.DEGRADE
        elif stage is LifecycleStage.DEGRADED and mode in CURRENT_REPORT_MODES and health == OK:
            towards = T.RECOVER
        assert lean(evidence) == towards, case
        if is_stable(evidence.recorded, evidence.report):
            assert not any((expected, towards, will_report_become_current(evidence))), case


def test_every_automatic_transition_is_in_the_state_machine() -> None:
    at = get_lifecycle_stage(node_records(LifecycleStage.PROVISIONING).recorded)
    for asked in immediate_transitions(node_records(LifecycleStage.PROVISIONING), Automation()):
        at = TRANSITIONS[at, asked.transition].to
    assert at is LifecycleStage.ACTIVE
    assert (LifecycleStage.ACTIVE, T.DEGRADE) in TRANSITIONS
    assert (LifecycleStage.DEGRADED, T.RECOVER) in TRANSITIONS


def test_reasons_describe_the_evidence() -> None:
    enroll, activate = immediate_transitions(node_records(LifecycleStage.PROVISIONING), Automation())
    assert enroll.reason == "agent admitted: LIVE, first_contact"
    assert activate.reason == "agent reported health OK, app 1.2.3"
    towards = find_pending_transition(node_records(LifecycleStage.ACTIVE, health=FAILED), Automation(degrade_after_s=5))
    assert towards is not None
    assert (towards.after_s, towards.reason) == (5, "health FAILED for 5 s: disk full")


def test_evidence_older_than_the_stage_is_ignored() -> None:
    assert at_once(node_records(LifecycleStage.PROVISIONING, hlcs=(5, 2, 3))) == []
    assert at_once(node_records(LifecycleStage.PROVISIONING, hlcs=(5, 6, 3))) == [T.ENROLL]
    assert lean(node_records(LifecycleStage.ACTIVE, health=DEGRADED, hlcs=(5, 2, 3))) is None
    assert lean(node_records(LifecycleStage.DEGRADED, hlcs=(5, 2, 3), **BY_HEALTH)) is None


def test_manually_enrolled_node_is_activated_by_any_report_since_provisioning() -> None:
    assert at_once(node_records(LifecycleStage.ENROLLED, hlcs=(5, 2, 3))) == [T.ACTIVATE]
    assert at_once(node_records(LifecycleStage.ENROLLED, hlcs=(5, 2, 1))) == []


@pytest.mark.parametrize(
    "decided",
    [
        {"decided_by": "user:alice", "previous_phase": LifecycleStage.ACTIVE.phase},
        {"decided_by": "controller:c", "previous_phase": LifecycleStage.UPDATE.phase},
        {},
    ],
)
def test_health_reverses_only_transitions_caused_by_health(decided: dict[str, Any]) -> None:
    assert lean(node_records(LifecycleStage.DEGRADED, **decided)) is None


def test_transitions_reserved_for_operators_are_not_automatic() -> None:
    evidence = node_records(LifecycleStage.PROVISIONING)
    assert at_once(evidence, enrollment=BY_OPERATOR) == []
    assert at_once(evidence, activation=BY_OPERATOR) == [T.ENROLL]
    assert at_once(node_records(LifecycleStage.ENROLLED), enrollment=BY_OPERATOR) == [T.ACTIVATE]
    assert lean(node_records(LifecycleStage.ACTIVE, health=DEGRADED), health=BY_OPERATOR) is None
