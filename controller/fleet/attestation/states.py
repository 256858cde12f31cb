"""The attestation state machine of a node.

VERIFIED only means that the node's last statement satisfied the policy. It does not prove that the node is
uncompromised.
"""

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


#: The transition table. Unlisted combinations leave the state unchanged.
TRANSITIONS: Final[Transitions[Integrity, AttestationEvidence]] = {
    **{
        (state, AttestationEvidence.HOLDS): Transition(
            Integrity.VERIFIED, "the latest attestation statement takes precedence"
        )
        for state in Integrity
    },
    **{
        (state, AttestationEvidence.CONTRADICTS): Transition(
            Integrity.FAILED, "the latest attestation statement takes precedence"
        )
        for state in Integrity
    },
    **{
        (state, AttestationEvidence.NOT_EVALUATED): Transition(
            Integrity.UNKNOWN, "the measurements are recorded, but there is no policy to compare them with"
        )
        for state in (Integrity.NEVER_ATTESTED, Integrity.VERIFIED, Integrity.EXPIRED, Integrity.UNKNOWN)
    },
    (Integrity.NEVER_ATTESTED, AttestationEvidence.SILENT): Transition(
        Integrity.UNKNOWN, "the node's agent does not respond to attestation challenges"
    ),
    (Integrity.VERIFIED, AttestationEvidence.AGED): Transition(
        Integrity.EXPIRED, "the node may have changed since it was last verified"
    ),
}


def next_integrity_state(state: Integrity, evidence: AttestationEvidence) -> Integrity:
    """Returns the state after new evidence. A node cannot leave FAILED by not answering."""
    transition = TRANSITIONS.get((state, evidence))
    return transition.to if transition is not None else state
