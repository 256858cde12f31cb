"""Tests the attestation state machine."""

import itertools

import pytest

from controller.fleet.attestation.states import TRANSITIONS, AttestationEvidence, Integrity, next_integrity_state
from souverix.v1 import supply_chain_pb2


def test_state_values_match_the_wire_format() -> None:
    names = {Integrity.NEVER_ATTESTED: "UNSPECIFIED", **{state: state.name for state in Integrity if state}}
    for state, name in names.items():
        assert supply_chain_pb2.IntegrityState.Value(f"INTEGRITY_STATE_{name}") == state


@pytest.mark.parametrize(("state", "evidence"), list(itertools.product(Integrity, AttestationEvidence)))
def test_transition_for_every_state_and_evidence(state: Integrity, evidence: AttestationEvidence) -> None:
    after = next_integrity_state(state, evidence)
    match evidence:
        case AttestationEvidence.HOLDS:
            assert after is Integrity.VERIFIED
        case AttestationEvidence.CONTRADICTS:
            assert after is Integrity.FAILED
        case AttestationEvidence.NOT_EVALUATED:
            assert after is (state if state is Integrity.FAILED else Integrity.UNKNOWN)
        case AttestationEvidence.SILENT:
            assert after is (Integrity.UNKNOWN if state is Integrity.NEVER_ATTESTED else state)
        case AttestationEvidence.AGED:
            assert after is (Integrity.EXPIRED if state is Integrity.VERIFIED else state)


def test_only_valid_evidence_clears_a_failure() -> None:
    ways = [
        evidence
        for (state, evidence), transition in TRANSITIONS.items()
        if state is Integrity.FAILED and transition.to is not Integrity.FAILED
    ]
    assert ways == [AttestationEvidence.HOLDS]
