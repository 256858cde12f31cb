"""The form of all state machines: a table of transitions by state and trigger. The reference is drawn from them."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

S = TypeVar("S", bound=Enum)
T = TypeVar("T", bound=Enum)


class Transition(NamedTuple, Generic[S]):
    """Where a trigger leads from one state."""

    to: S
    #: Why it leads there, for people.
    description: str
    #: A constant that the log records with the transition. Empty: none.
    reason: str = ""


#: All transitions of one state machine.
Transitions = Mapping[tuple[S, T], Transition[S]]
