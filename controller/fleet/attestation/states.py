"""The attestation state machine of a node.

VERIFIED only means that the node's last statement satisfied the policy. It does not prove that the node is
uncompromised.
"""

from __future__ import annotations

import enum
from typing import Final

from souverix.state_machine import Transition, Transitions


class Integrity(enum.IntEnum):
    """A node's attestation state. Values match `IntegrityState` in the API."""

    NEVER_ATTESTED = 0
    VERIFIED = 1
    FAILED = 2
    EXPIRED = 3
    UNKNOWN = 4


class AttestationEvidence(enum.Enum):
    """The observations that can change a node's attestation state."""

    HOLDS = "an attestation statement satisfies the policy"
    CONTRADICTS = "an attestation statement violates the policy"
    NOT_EVALUATED = "an attestation statement was received, but the policy is empty"
    SILENT = "the node did not answer an attestation challenge"
    AGED = "the last verification has expired"


_I, _E = Integrity, AttestationEvidence

#: The transition table. Unlisted combinations leave the state unchanged.
TRANSITIONS: Final[Transitions[Integrity, AttestationEvidence]] = {
    **{
        (state, _E.HOLDS): Transition(
            _I.VERIFIED, "the latest attestation statement takes precedence"
        )
        for state in _I
    },
    **{
        (state, _E.CONTRADICTS): Transition(
            _I.FAILED, "the latest attestation statement takes precedence"
        )
        for state in _I
    },
    **{
        (state, _E.NOT_EVALUATED): Transition(
            _I.UNKNOWN, "the measurements are recorded, but there is no policy to compare them with"
        )
        for state in (_I.NEVER_ATTESTED, _I.VERIFIED, _I.EXPIRED, _I.UNKNOWN)
    },
    (_I.NEVER_ATTESTED, _E.SILENT): Transition(
        _I.UNKNOWN, "the node's agent does not respond to attestation challenges"
    ),
    (_I.VERIFIED, _E.AGED): Transition(
        _I.EXPIRED, "the node may have changed since it was last verified"
    ),
}


def next_integrity_state(state: Integrity, evidence: AttestationEvidence) -> Integrity:
    """Returns the state after new evidence. A node cannot leave FAILED by not answering."""
    transition = TRANSITIONS.get((state, evidence))
    return transition.to if transition is not None else state
