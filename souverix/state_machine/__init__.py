"""Types for defining state machines as transition tables. The reference documentation is generated from the tables."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

S = TypeVar("S", bound=Enum)
T = TypeVar("T", bound=Enum)


class Transition(NamedTuple, Generic[S]):
    """The result of a trigger in a given state."""

    to: S
    #: A human-readable explanation of the transition.
    description: str
    #: An optional reason code that is recorded in the event log.
    reason: str = ""


#: All transitions of one state machine.
Transitions = Mapping[tuple[S, T], Transition[S]]
