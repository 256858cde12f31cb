"""Deliberate bugs in the merge by field. `tests.simulation.planted` says what each one replaces."""

from collections.abc import Callable
from typing import Any

from federation.events.merge import pick_winner
from federation.fields.stamps import Candidate

Function = Callable[..., Any]


def pick_whole_value(original: Function) -> Function:
    return pick_winner


def keep_replaced_changes(original: Function) -> Function:
    def find_survivors(offers: Any) -> list[Candidate]:
        return [candidate for _, candidates in offers for candidate in candidates]

    return find_survivors
