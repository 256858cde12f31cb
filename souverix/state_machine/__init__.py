"""Types for defining state machines as transition tables. The reference documentation is generated from the tables."""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple


class Transition[S: Enum](NamedTuple):
    """The result of a trigger in a given state."""

    to: S
    #: A human-readable explanation of the transition.
    description: str
    #: An optional reason code that is recorded in the event log.
    reason: str = ""


#: All transitions of one state machine.
type Transitions[S: Enum, T: Enum] = Mapping[tuple[S, T], Transition[S]]
