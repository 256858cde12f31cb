"""The attestation states of a node, and the table of transitions between them.

No state means that a node is intact. VERIFIED means that its last statement did not contradict the policy.
"""

from __future__ import annotations

import enum
from typing import Final

from souverix.state_machine import Transition, Transitions


class Integrity(enum.IntEnum):
    """The states. Numbers are those of the protocol (`IntegrityState`)."""

    NEVER_ATTESTED = 0
    VERIFIED = 1
    FAILED = 2
    EXPIRED = 3
    UNKNOWN = 4


class Evidence(enum.Enum):
    """What can change the state."""

    HOLDS = "a statement came, and all that is expected holds"
    CONTRADICTS = "a statement came that contradicts what is expected"
    NOT_EVALUATED = "a statement came, and nothing is expected"
    SILENT = "a challenge was not answered"
    AGED = "the last verification does not count any more"


_I, _E = Integrity, Evidence

#: All transitions. Evidence without an entry does not change the state.
TRANSITIONS: Final[Transitions[Integrity, Evidence]] = {
    **{(state, _E.HOLDS): Transition(_I.VERIFIED, "the newest statement counts") for state in _I},
    **{
        (state, _E.CONTRADICTS): Transition(_I.FAILED, "the newest statement counts")
        for state in _I
    },
    **{
        (state, _E.NOT_EVALUATED): Transition(
            _I.UNKNOWN, "what it measured is kept, and cannot be compared with anything"
        )
        for state in (_I.NEVER_ATTESTED, _I.VERIFIED, _I.EXPIRED, _I.UNKNOWN)
    },
    (_I.NEVER_ATTESTED, _E.SILENT): Transition(_I.UNKNOWN, "its agent does not attest"),
    (_I.VERIFIED, _E.AGED): Transition(_I.EXPIRED, "what was true then may have changed since"),
}


def moved(state: Integrity, evidence: Evidence) -> Integrity:
    """Returns the state after new evidence. A node cannot leave FAILED by not answering."""
    transition = TRANSITIONS.get((state, evidence))
    return transition.to if transition is not None else state
