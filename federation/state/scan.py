"""Reads the state subject by subject without loading cold subjects into memory permanently."""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.codec import Write
from federation.events.identifiers import B, Key
from federation.events.merge import Siblings, winner_of
from federation.state.state import State
from federation.state.table import Aspects


class Scan:
    """Reads like `State`, but cold subjects stay cold.

    It keeps the aspects of the last cold subject, because they are usually read one after another, and of all in
    `ahead`, which it reads together. A scan is therefore valid only until others may have written. Create a new one
    after every wait.
    """

    def __init__(self, state: State, ahead: Iterable[str] = ()) -> None:
        self.state = state
        self._ahead = state.table.peek_all(ahead)
        self._domain = self._subject = ""
        self._aspects: Aspects = {}

    def siblings(self, key: Key[B]) -> Siblings[B]:
        """Like `State.siblings`."""
        domain, subject, aspect = key
        return self.aspects(domain, subject).get(aspect, ())

    def aspects(self, domain: str, subject: str) -> Aspects:
        """Returns the aspects of a subject, empty if unknown. Do not modify the result."""
        aspects = self.state.table.hot(domain, subject)
        if aspects is None:
            if subject != self._subject or domain != self._domain:
                known = self._ahead.get((domain, subject))
                self._aspects = self.state.table.peek(domain, subject) if known is None else known
                self._domain, self._subject = domain, subject
            aspects = self._aspects
        return aspects

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Like `State.winner`."""
        siblings = self.siblings(key)
        return winner_of(key, siblings, self.state.rank) if siblings else None
