"""Scans the state without loading evicted (cold) subjects back into the in-memory table."""

from collections.abc import Iterable

from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings
from federation.fields.values import read_value
from federation.state.state import FederationState
from federation.state.table import Aspects


class StateScan:
    """A reader like `FederationState` that does not promote cold subjects to memory.

    The subjects in `prefetch` are read in one batch. The most recently read cold subject is also cached, because its
    aspects are usually read together. These caches become stale on the next commit, so create a new scan after every
    `await`.
    """

    def __init__(self, state: FederationState, prefetch: Iterable[str] = ()) -> None:
        self.state = state
        self._prefetched = state.table.peek_all(prefetch)
        self._domain = self._subject = ""
        self._aspects: Aspects = {}

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns the key's concurrent values, or an empty tuple if it was never written."""
        domain, subject, aspect = key
        return self.aspects(domain, subject).get(aspect, ())

    def aspects(self, domain: str, subject: str) -> Aspects:
        """Returns a subject's aspects, or an empty dict if the subject is unknown. Do not modify the result."""
        aspects = self.state.table.get_if_hot(domain, subject)
        if aspects is None:
            if subject != self._subject or domain != self._domain:
                prefetched = self._prefetched.get((domain, subject))
                self._aspects = self.state.table.peek(domain, subject) if prefetched is None else prefetched
                self._domain, self._subject = domain, subject
            aspects = self._aspects
        return aspects

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns the key's winning write, or None if it was never written."""
        siblings = self.siblings(key)
        return read_value(key, siblings, self.state.rank) if siblings else None
