"""Retains each node's recent connectivity, lifecycle and attestation transitions, and its recent updates.

The history is built from the log one commit at a time, so replaying the log reproduces it. Transitions stay in memory
until the store has saved them, or permanently if there is no store.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter

from controller.fleet.state_view import get_subject_domains
from controller.fleet.twin.updates import is_installation
from federation.events.aspects import ATTESTATION, LOCAL_EVENT
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState

#: Number of transitions retained per node and aspect. About 20 KiB, or a month for a node that reconnects daily.
MAX_TRANSITIONS = 64

#: The in-memory history of a node in a domain is trimmed when it exceeds this length. The threshold is well above
#: `MAX_TRANSITIONS`, so that trimming is rare.
TRIM_THRESHOLD = 4 * MAX_TRANSITIONS

#: Maps (domain, subject) to its transitions in arrival order.
Transitions = Mapping[tuple[str, str], list[Write]]


#: Loads the stored transitions for a domain and subject, in arrival order.
TransitionLoader = Callable[[str, str], list[Write]]


class Histories:
    """The transition history of every node, by aspect."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._load_saved: TransitionLoader | None = None
        self._unsaved: dict[tuple[str, str], list[Write]] = {}
        self._saving: dict[tuple[str, str], list[Write]] = {}

    def attach(self, load_saved: TransitionLoader) -> None:
        """Sets the function that loads saved transitions from the store."""
        self._load_saved = load_saved

    def record_commit(self, applied: AppliedCommit) -> None:
        """Adds the transitions from one commit.

        Moving a node copies its records to the new domain. Those copies are skipped if the originals are already known.
        """
        for key, write in applied.transitions:
            if key.aspect == ATTESTATION and write.body_as(ATTESTATION).renewal:
                continue
            if key.aspect == LOCAL_EVENT and not is_installation(write.body()):
                continue
            if write.event().HasField("moved_from") and any(
                transitions.aspect == key.aspect for _, transitions in self._iter_transitions(key.subject)
            ):
                continue
            transitions = self._unsaved.setdefault((key.domain, key.subject), [])
            transitions.append(write)
            if len(transitions) > TRIM_THRESHOLD:
                transitions[:] = trim_transitions(transitions)

    def get_transitions[B](self, subject: str, aspect: Aspect[B]) -> list[Write[B]]:
        """Returns a subject's transitions for one aspect, in chronological order."""
        stamped_writes = [
            (self._state.effective_hlc(Key(domain, subject, aspect), write), write)
            for domain, write in self._iter_transitions(subject)
            if write.aspect == aspect
        ]
        return [write for _, write in sorted(stamped_writes[-MAX_TRANSITIONS:], key=itemgetter(0))]

    # Persistence.

    def take_unsaved(self) -> Transitions:
        """Returns the transitions added since the last call. They stay readable until the caller saves them and calls
        `mark_saved`.
        """
        self._saving, self._unsaved = self._unsaved, {}
        return self._saving

    def mark_saved(self) -> None:
        """Drops the transitions returned by `take_unsaved`, because the store has saved them."""
        self._saving = {}

    def _iter_transitions(self, subject: str) -> Iterable[tuple[str, Write]]:
        """Yields (domain, write) for every known transition of a subject."""
        for domain in get_subject_domains(self._state, subject):
            history_key = (domain, subject)
            saved_writes = self._load_saved(*history_key) if self._load_saved is not None else []
            stored_ids = {(write.origin, write.sequence, write.aspect) for write in saved_writes}
            yield from ((domain, write) for write in saved_writes)
            for write in self._saving.get(history_key, ()):
                if (write.origin, write.sequence, write.aspect) not in stored_ids:
                    yield domain, write
            yield from ((domain, write) for write in self._unsaved.get(history_key, ()))


def trim_transitions(writes: Iterable[Write]) -> list[Write]:
    """Returns the last `MAX_TRANSITIONS` writes of each aspect, in their original order."""
    retained_writes: list[Write] = []
    count: Counter[str] = Counter()
    for write in reversed(list(writes)):
        count[write.aspect] += 1
        if count[write.aspect] <= MAX_TRANSITIONS:
            retained_writes.append(write)
    return retained_writes[::-1]
