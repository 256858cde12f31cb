"""Selects the listeners that a commit concerns, by the topics that they have declared with `listens_to`."""

from collections.abc import Callable

from federation.state.applied import AppliedCommit, get_declared_topics

#: Maximum number of combinations of topics whose listeners are cached. A steady workload has only a few.
MAX_CACHED_SELECTIONS = 256


class Listeners[R]:
    """An ordered set of commit listeners, which selects those that a commit concerns. `R` is their return type."""

    def __init__(self) -> None:
        self._topics: dict[Callable[[AppliedCommit], R], frozenset[str] | None] = {}
        self._selections: dict[frozenset[str], list[Callable[[AppliedCommit], R]]] = {}

    def add(self, listener: Callable[[AppliedCommit], R]) -> None:
        """Adds a listener after the existing listeners."""
        self._topics[listener] = get_declared_topics(listener)
        self._selections.clear()

    def discard(self, listener: Callable[[AppliedCommit], R]) -> None:
        """Removes a listener, if it is present."""
        self._topics.pop(listener, None)
        self._selections.clear()

    def select(self, applied_commit: AppliedCommit) -> list[Callable[[AppliedCommit], R]]:
        """Returns the listeners that have declared one of a commit's topics, or have no declaration, in order."""
        topics = applied_commit.list_topics()
        if topics not in self._selections:
            if len(self._selections) >= MAX_CACHED_SELECTIONS:
                self._selections.clear()
            self._selections[topics] = [
                listener for listener, declared in self._topics.items() if declared is None or declared & topics
            ]
        return self._selections[topics]
