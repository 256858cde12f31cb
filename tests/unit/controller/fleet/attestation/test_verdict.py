"""Tests the appraisal of every combination of expected and measured register values."""

import itertools
import random

from controller.fleet.attestation.baseline import Baseline
from controller.fleet.attestation.policy import accept_measurements, appraise, find_forbidden_registers
from controller.fleet.attestation.states import AttestationEvidence
from souverix.v1 import attestation_pb2
from tests.unit.controller.fleet.attestation.attestations import (
    KEY,
    OTHER_KEY,
    build_expectation,
    build_statement,
    register_value,
)

MISSING = attestation_pb2.FINDING_REASON_MISSING
NOT_ALLOWED = attestation_pb2.FINDING_REASON_NOT_ALLOWED
BASELINE_MISMATCH = attestation_pb2.FINDING_REASON_BASELINE_MISMATCH

#: (measured, allowed by a rule, pinned by the policy, in the baseline) -> what is wrong with the register.
MEASURED = (None, 1, 2)
ALLOWED = (None, {1}, {1, 2}, {2})
PINNED = (False, True)
BASELINE = (None, 1, 2)


def wrong_by_definition(
    measured: int | None, allowed: set[int] | None, *, pinned: bool, baseline: int | None
) -> int | None:
    if measured is None:
        return MISSING if allowed is not None or pinned else None
    if allowed is not None and measured not in allowed:
        return NOT_ALLOWED
    if pinned and baseline is not None and measured != baseline:
        return BASELINE_MISMATCH
    return None


def test_single_register_is_appraised_as_specified() -> None:
    for case in itertools.product(MEASURED, ALLOWED, PINNED, BASELINE):
        judge_register(*case)


def judge_register(measured: int | None, allowed: set[int] | None, pinned: bool, baseline: int | None) -> None:
    registers = {"r": measured} if measured is not None else {}
    statement = build_statement(KEY, **registers)
    demands = build_expectation(*(["r"] if pinned else []), rules={"r": allowed} if allowed is not None else {})
    held = Baseline({"r": register_value(baseline)} if baseline is not None else {}, KEY)
    verdict = appraise(statement, demands, held)
    wrong = wrong_by_definition(measured, allowed, pinned=pinned, baseline=baseline)
    assert [finding.reason for finding in verdict.findings] == ([wrong] if wrong else [])
    if wrong:
        assert verdict.evidence is AttestationEvidence.CONTRADICTS
        assert verdict.new_baseline is None
    elif allowed is None and not pinned:
        assert verdict.evidence is AttestationEvidence.NOT_EVALUATED
    else:
        assert verdict.evidence is AttestationEvidence.HOLDS
        new = pinned and baseline is None
        assert (verdict.new_baseline is not None) == new


def test_random_fleet_fails_on_exactly_the_mismatched_registers() -> None:
    rng = random.Random(7)
    for _ in range(500):
        names = [f"r{number}" for number in range(rng.randrange(1, 8))]
        pinned = {name: rng.randrange(4) for name in names}
        measured = {name: rng.randrange(4) for name in names if rng.random() < 0.9}
        baseline = Baseline({name: register_value(number) for name, number in pinned.items()}, KEY)
        verdict = appraise(build_statement(KEY, **measured), build_expectation(*names), baseline)
        differing = sorted(n for n in names if measured.get(n) != pinned[n])
        assert [finding.register for finding in verdict.findings] == differing
        assert (verdict.evidence is AttestationEvidence.HOLDS) == (not differing)


def test_rules_at_every_level_must_pass() -> None:
    demands = build_expectation(rules={"r": {1, 2}})
    stricter = demands.__class__(
        (*demands.rules, ("r", frozenset({register_value(2)}))),
        demands.pinned,
        demands.interval_ms,
        demands.max_age_ms,
        demands.on_failure,
    )
    assert appraise(build_statement(r=1), demands, Baseline()).evidence is AttestationEvidence.HOLDS
    assert appraise(build_statement(r=1), stricter, Baseline()).evidence is AttestationEvidence.CONTRADICTS
    assert appraise(build_statement(r=2), stricter, Baseline()).evidence is AttestationEvidence.HOLDS


def test_first_key_is_pinned_on_success_and_a_different_key_fails() -> None:
    first = appraise(build_statement(r=1), build_expectation("r"), Baseline())
    assert first.new_baseline == Baseline({"r": register_value(1)}, KEY)
    failed = appraise(build_statement(r=2), build_expectation(rules={"r": {1}}), Baseline())
    assert failed.new_baseline is None
    other = appraise(build_statement(OTHER_KEY, r=1), build_expectation("r"), Baseline({"r": register_value(1)}, KEY))
    reason = attestation_pb2.FINDING_REASON_OTHER_KEY
    assert [(finding.register, finding.reason) for finding in other.findings] == [("key", reason)]


def test_key_is_pinned_again_after_a_reset_and_registers_stay_pinned() -> None:
    held = Baseline({"r": register_value(1)}, b"")
    assert appraise(build_statement(OTHER_KEY, r=1), build_expectation("r"), held).new_baseline == Baseline(
        {"r": register_value(1)}, OTHER_KEY
    )
    assert (
        appraise(build_statement(OTHER_KEY, r=2), build_expectation("r"), held).evidence
        is AttestationEvidence.CONTRADICTS
    )


def test_newly_pinned_register_takes_its_value_from_the_next_statement() -> None:
    held = Baseline({"r": register_value(1)}, KEY)
    assert appraise(build_statement(r=1, s=5), build_expectation("r", "s"), held).new_baseline == Baseline(
        {"r": register_value(1), "s": register_value(5)}, KEY
    )


def test_accepted_measurements_are_pinned_and_cannot_bypass_rules() -> None:
    registers = {"r": register_value(2), "s": register_value(9)}
    held = Baseline({"r": register_value(1), "old": register_value(3)}, KEY)
    assert accept_measurements(registers, OTHER_KEY, build_expectation("r"), held) == Baseline(
        {"old": register_value(3), "r": register_value(2)}, OTHER_KEY
    )
    assert find_forbidden_registers(registers, build_expectation("r", rules={"s": {1}})) == ["s"]
    assert find_forbidden_registers(registers, build_expectation("absent")) == ["absent"]
    assert find_forbidden_registers(registers, build_expectation("r")) == []
