"""Keeps the latest transitions of each node's connectivity, lifecycle and attestation, and the latest updates.

The history is built from the log, commit by commit. A replay of the log gives the same result. Transitions stay in
memory until a store has saved them, or for good if there is no store.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter

from controller.fleet.facts import domains_of
from controller.fleet.twin.updates import is_installation
from federation.events.aspects import ATTESTATION, LOCAL_EVENT
from federation.events.codec import Write
from federation.events.identifiers import Aspect, B, Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState

#: Transitions kept for each node and aspect: a month for a node that connects and disconnects daily, about 20 KiB.
MAX_TRANSITIONS = 64

#: Number of transitions in memory, for each node and domain, above which the oldest are dropped. It is well above
#: `MAX_TRANSITIONS`, so that this happens rarely.
TRIM_ABOVE = 4 * MAX_TRANSITIONS

#: Maps (domain, subject) to transitions in the order of arrival.
Transitions = Mapping[tuple[str, str], list[Write]]


#: Returns the stored transitions of one subject in one domain, in the order of arrival.
PastTransitions = Callable[[str, str], list[Write]]


class Histories:
    """The transitions of all nodes, kept separately for each aspect."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._past: PastTransitions | None = None
        self._unsaved: dict[tuple[str, str], list[Write]] = {}
        self._saving: dict[tuple[str, str], list[Write]] = {}

    def attach(self, past: PastTransitions) -> None:
        """Sets the store of older transitions."""
        self._past = past

    def record_commit(self, applied: AppliedCommit) -> None:
        """Adds the transitions of one commit. When a node moves to another domain, its transitions are copied there.
        Such copies are skipped if the originals are known.
        """
        for key, write in applied.transitions:
            if key.aspect == ATTESTATION and write.body_as(ATTESTATION).renewal:
                continue
            if key.aspect == LOCAL_EVENT and not is_installation(write.body()):
                continue
            if write.event().HasField("moved_from") and any(
                transitions.aspect == key.aspect for _, transitions in self._all(key.subject)
            ):
                continue
            transitions = self._unsaved.setdefault((key.domain, key.subject), [])
            transitions.append(write)
            if len(transitions) > TRIM_ABOVE:
                transitions[:] = newest(transitions)

    def of(self, subject: str, aspect: Aspect[B]) -> list[Write[B]]:
        """Returns the transitions of one aspect of a subject, in the order in which they happened."""
        dated = [
            (self._state.effective_stamp(Key(domain, subject, aspect), write), write)
            for domain, write in self._all(subject)
            if write.aspect == aspect
        ]
        return [write for _, write in sorted(dated[-MAX_TRANSITIONS:], key=itemgetter(0))]

    # Hand-over to the store.

    def take_unsaved(self) -> Transitions:
        """Returns the transitions added since the last call, to be saved. They are kept until `mark_saved`."""
        self._saving, self._unsaved = self._unsaved, {}
        return self._saving

    def mark_saved(self) -> None:
        """Drops the transitions returned by `take_unsaved`, because the store has saved them."""
        self._saving = {}

    def _all(self, subject: str) -> Iterable[tuple[str, Write]]:
        """Yields all known transitions of a subject, each with its domain."""
        for domain in domains_of(self._state, subject):
            history_key = (domain, subject)
            past = self._past(*history_key) if self._past is not None else []
            stored_ids = {(write.origin, write.sequence, write.aspect) for write in past}
            yield from ((domain, write) for write in past)
            for write in self._saving.get(history_key, ()):
                if (write.origin, write.sequence, write.aspect) not in stored_ids:
                    yield domain, write
            yield from ((domain, write) for write in self._unsaved.get(history_key, ()))


def newest(writes: Iterable[Write]) -> list[Write]:
    """Returns the last `MAX_TRANSITIONS` writes of each aspect, in their original order."""
    retained: list[Write] = []
    count: Counter[str] = Counter()
    for write in reversed(list(writes)):
        count[write.aspect] += 1
        if count[write.aspect] <= MAX_TRANSITIONS:
            retained.append(write)
    return retained[::-1]
