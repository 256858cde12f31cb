"""Tests when attestation results are recorded: every change, and successes periodically."""

from typing import Any

import pytest

from controller.fleet.attestation.baseline import Baseline
from controller.fleet.attestation.policy import AttestationVerdict, EffectiveAttestationPolicy, appraise
from controller.fleet.attestation.record import (
    MAX_PARTS_SHOWN,
    build_next_record,
    build_quarantine_request,
    evaluate_integrity,
    get_recorded_integrity,
    verified_ms,
)
from controller.fleet.attestation.statement import Measurements
from controller.fleet.attestation.states import AttestationEvidence, Integrity
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import attestation_pb2, lifecycle_pb2
from tests.unit.controller.fleet.attestation.attestations import (
    KEY,
    MAX_AGE_MS,
    NOW_MS,
    build_expectation,
    build_statement,
    register_value,
)

PINNED = Baseline({"r": register_value(1)}, KEY)
ATTENTION = attestation_pb2.FAILURE_ACTION_ATTENTION
QUARANTINE = attestation_pb2.FAILURE_ACTION_QUARANTINE


def came(number: int, demands: EffectiveAttestationPolicy | None = None) -> AttestationVerdict:
    statement = build_statement(r=number)
    return appraise(statement, demands or build_expectation("r"), PINNED)


def record(before: Any, evidence: AttestationVerdict, now_ms: int = NOW_MS, demand_ms: int | None = None) -> Any:
    return build_next_record(before, evidence, build_expectation("r"), now_ms, "c", demand_ms)


def verified_attestation(now_ms: int = NOW_MS) -> attestation_pb2.NodeAttestation:
    made = record(None, came(1), now_ms)
    assert made is not None
    entry: attestation_pb2.NodeAttestation = made
    return entry


def test_success_is_recorded_initially_and_after_half_its_validity() -> None:
    entry = verified_attestation()
    assert get_recorded_integrity(entry) is Integrity.VERIFIED
    assert entry.reason == "AS_EXPECTED"
    assert entry.expire_time.ToMilliseconds() == NOW_MS + MAX_AGE_MS
    half_ms = NOW_MS + MAX_AGE_MS // 2
    assert record(entry, came(1), half_ms - 1) is None
    renewed = record(entry, came(1), half_ms)
    assert renewed is not None
    assert renewed.renewal
    assert renewed.last_verified_time.ToMilliseconds() == half_ms
    assert renewed.initial_time == entry.initial_time
    assert renewed.transition_time == entry.transition_time


def test_recorded_time_never_leads_and_lags_by_at_most_half_the_validity() -> None:
    entry: Any = None
    truth_ms = 0
    for step in range(60):
        now_ms = NOW_MS + step * 600_000
        truth_ms = now_ms
        made = record(entry, came(1), now_ms)
        entry = made if made is not None else entry
        recorded_ms = entry.last_verified_time.ToMilliseconds()
        assert 0 <= truth_ms - recorded_ms < MAX_AGE_MS / 2
        assert evaluate_integrity(entry, now_ms) is Integrity.VERIFIED


def test_shortened_validity_is_recorded_immediately() -> None:
    entry = verified_attestation()
    shorter = EffectiveAttestationPolicy((), frozenset({"r"}), 10_000, 60_000, ATTENTION)
    made = build_next_record(entry, came(1), shorter, NOW_MS + 1_000, "c", None)
    assert made is not None
    assert made.expire_time.ToMilliseconds() == NOW_MS + 61_000


def test_verification_expires_even_if_the_expiry_is_not_recorded() -> None:
    entry = verified_attestation()
    end_ms = NOW_MS + MAX_AGE_MS
    assert evaluate_integrity(entry, end_ms - 1) is Integrity.VERIFIED
    assert verified_ms(entry, end_ms - 1) == NOW_MS
    assert evaluate_integrity(entry, end_ms) is Integrity.EXPIRED
    assert verified_ms(entry, end_ms) is None
    assert record(entry, AttestationVerdict(AttestationEvidence.AGED), end_ms - 1) is None
    aged = record(entry, AttestationVerdict(AttestationEvidence.AGED), end_ms)
    assert aged.state == Integrity.EXPIRED
    assert aged.previous_state == Integrity.VERIFIED
    assert record(aged, AttestationVerdict(AttestationEvidence.AGED), end_ms + 1) is None
    # The node was verified again before its expiry was recorded, but the expiry still counts.
    again = record(entry, came(1), end_ms)
    assert not again.renewal
    assert again.previous_state == Integrity.EXPIRED


def test_failure_is_recorded_again_only_if_its_findings_change() -> None:
    failed = record(verified_attestation(), came(2), NOW_MS + 1)
    assert (failed.renewal, failed.state) == (False, Integrity.FAILED)
    assert failed.previous_state == Integrity.VERIFIED
    assert failed.findings[0].parts[0].name == "r.file"
    assert record(failed, came(2), NOW_MS + 2) is None
    other = record(failed, came(3), NOW_MS + 3)
    assert not other.renewal
    assert other.transition_time == failed.transition_time
    # The last verification time is unchanged.
    assert other.last_verified_time.ToMilliseconds() == NOW_MS


def test_triggered_statement_is_always_recorded() -> None:
    answered = record(verified_attestation(), came(1), NOW_MS + 5, demand_ms=NOW_MS + 4)
    assert answered.trigger_time.ToMilliseconds() == NOW_MS + 4
    assert answered.renewal


def test_new_measurements_are_recorded_even_if_not_required() -> None:
    statement = build_statement(r=1, other=8)
    verdict = appraise(statement, build_expectation("r"), PINNED)
    made = record(verified_attestation(), verdict, NOW_MS + 1)
    assert {register.register for register in made.registers} == {"r", "other"}
    assert made.renewal


def test_missing_response_is_recorded_for_a_node_that_never_attested() -> None:
    silent = record(None, AttestationVerdict(AttestationEvidence.SILENT))
    assert (silent.state, silent.reason) == (Integrity.UNKNOWN, "NO_ANSWER")
    assert record(verified_attestation(), AttestationVerdict(AttestationEvidence.SILENT), NOW_MS + 1) is None


@pytest.mark.parametrize(
    ("on_failure", "is_fresh", "stage", "isolates"),
    [
        (QUARANTINE, True, LifecycleStage.ACTIVE, True),
        (QUARANTINE, True, LifecycleStage.PROVISIONING, True),
        (QUARANTINE, False, LifecycleStage.ACTIVE, False),
        (ATTENTION, True, LifecycleStage.ACTIVE, False),
        (QUARANTINE, True, LifecycleStage.QUARANTINED, False),
        (QUARANTINE, True, LifecycleStage.RETIRED, False),
    ],
)
def test_failure_quarantines_the_node_if_the_policy_requires_it(
    on_failure: int, is_fresh: bool, stage: LifecycleStage, isolates: bool
) -> None:
    entry = record(verified_attestation(), came(2), NOW_MS + 1)
    lived = lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state)
    request = build_quarantine_request(
        entry, lived, build_expectation("r", on_failure=on_failure), is_fresh=is_fresh, principal="c"
    )
    assert (request is not None) == isolates


def test_a_verified_node_is_not_quarantined() -> None:
    demands = build_expectation("r", on_failure=QUARANTINE)
    assert build_quarantine_request(verified_attestation(), None, demands, is_fresh=True, principal="c") is None


def quarantined_state() -> lifecycle_pb2.LifecycleState:
    entry = record(verified_attestation(), came(2), NOW_MS + 1)
    request = build_quarantine_request(
        entry, None, build_expectation("r", on_failure=QUARANTINE), is_fresh=True, principal="c"
    )
    assert request is not None
    return apply_transition(None, request, NOW_MS + 1)


def release(**fields: Any) -> TransitionRequest:
    return TransitionRequest(LifecycleTrigger.RELEASE_FROM_QUARANTINE, "repaired", **fields)


def test_release_requires_a_new_verification_or_an_override() -> None:
    held = quarantined_state()
    for too_early_ms in (None, NOW_MS, NOW_MS + 1):
        with pytest.raises(WrongState, match="has not been verified since"):
            apply_transition(held, release(verified_ms=too_early_ms), NOW_MS + 9)
    freed = apply_transition(held, release(verified_ms=NOW_MS + 2), NOW_MS + 9)
    assert (freed.phase, freed.requires_attestation) == (LifecycleStage.ACTIVE.phase, False)
    assert apply_transition(held, release(overrides_attestation=True), NOW_MS + 9).phase == freed.phase


def test_release_from_an_unrelated_quarantine_requires_no_attestation() -> None:
    request = TransitionRequest(LifecycleTrigger.QUARANTINE, "bad seal", exit_condition="a new one")
    held = apply_transition(None, request, NOW_MS)
    assert apply_transition(held, release(), NOW_MS + 1).phase == LifecycleStage.ACTIVE.phase


def test_override_is_valid_only_for_a_quarantine_release() -> None:
    with pytest.raises(InvalidWrite, match="override_attestation"):
        apply_transition(None, TransitionRequest(LifecycleTrigger.ENROLL, overrides_attestation=True), NOW_MS)


def test_node_measurements_cannot_flood_the_log() -> None:
    names = [f"r{n}" for n in range(20)]
    parts = [(f"part-{n}", register_value(n)) for n in range(40)]
    registers = {name: register_value(9) for name in names}
    statement = Measurements(registers, "ed25519", KEY, "run", NOW_MS, lambda name: parts)
    demands = build_expectation(*names)
    baseline = Baseline({name: register_value(1) for name in names}, KEY)
    verdict = appraise(statement, demands, baseline)
    made = build_next_record(None, verdict, demands, NOW_MS, "c", None)
    assert made is not None
    assert len(made.findings) == 20
    assert sum(len(finding.parts) for finding in made.findings) == MAX_PARTS_SHOWN
