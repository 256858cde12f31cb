"""A scratch copy of the state, for finding out what commits would do without changing the real state.

The copy is lazy where the state grows with the fleet: a subject or a stream is copied only when a commit writes to it.
Until then, reads see the real state, including the commits that it applies in the meantime.
"""

import copy
from array import array
from collections import ChainMap, deque
from collections.abc import Iterable
from enum import Enum
from typing import Any

from google.protobuf.message import Message

from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings
from federation.rules.streams import ReceivedBatch
from federation.state.applied import AppliedCommit
from federation.state.confirmations import Confirmations
from federation.state.conflicts import ConflictLedger
from federation.state.digests import StateDigests
from federation.state.requests import IdempotencyCache
from federation.state.state import FederationState
from federation.state.table import Aspects, SubjectTable
from souverix.internal.v1 import event_pb2


class ScratchTable(SubjectTable):
    """A copy-on-write overlay of the table `base`. Listings of commands show only those of `base`."""

    def __init__(self, base: SubjectTable) -> None:
        super().__init__()
        self._base = base
        self._copies: dict[tuple[str, str], Aspects] = {}
        self._copied_indexes: set[tuple[str, str]] = set()
        self.commands = base.commands
        self.subjects = dict(base.subjects)
        self.domains_of_kind = {kind: list(ids) for kind, ids in base.domains_of_kind.items()}
        self.domains_of_subject = ChainMap({}, base.domains_of_subject)
        self.shared_nodes = list(base.shared_nodes)

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """See `SubjectTable.siblings`."""
        aspects = self._copies.get((key.domain, key.subject))
        return self._base.siblings(key) if aspects is None else aspects.get(key.aspect, ())

    def find_domains(self, subject: str) -> tuple[str, ...]:
        """See `SubjectTable.find_domains`."""
        domains = self._base.find_domains(subject) + self.domains_of_subject.get(subject, ())
        return tuple(dict.fromkeys(domains))

    def get_if_hot(self, domain: str, subject: str) -> Aspects | None:
        """See `SubjectTable.get_if_hot`."""
        aspects = self._copies.get((domain, subject))
        return self._base.get_if_hot(domain, subject) if aspects is None else aspects

    def mark(self, domain: str, subject: str) -> int | None:
        """See `SubjectTable.mark`."""
        return None if (domain, subject) in self._copies else self._base.mark(domain, subject)

    def list_marked(self, domain: str, mask: int) -> list[str]:
        """See `SubjectTable.list_marked`."""
        copied = (subject for copy_domain, subject in self._copies if copy_domain == domain)
        return list(dict.fromkeys([*self._base.list_marked(domain, mask), *copied]))

    def peek(self, domain: str, subject: str) -> Aspects:
        """See `SubjectTable.peek`."""
        aspects = self._copies.get((domain, subject))
        return self._base.peek(domain, subject) if aspects is None else aspects

    def peek_all(self, subjects: Iterable[str]) -> dict[tuple[str, str], Aspects]:
        """See `SubjectTable.peek_all`."""
        evicted = self._base.peek_all(subjects)
        return {name: aspects for name, aspects in evicted.items() if name not in self._copies}

    def mutable_aspects(self, domain: str, subject: str) -> Aspects:
        """Returns this table's own copy of a subject's aspects for the caller to modify."""
        aspects = self._copies.get((domain, subject))
        if aspects is None:
            aspects = self._copies[domain, subject] = dict(self._base.peek(domain, subject))
            if domain not in self.domains_of_subject.get(subject, ()):
                self._index_subject(domain, subject)
        return aspects

    def discard(self, domain: str, subject: str) -> None:
        """Frees the memory of a subject's copy. The subject then has the values of the base table again."""
        self._copies.pop((domain, subject), None)

    def _index_subject(self, domain: str, subject: str) -> None:
        index = domain, subject.partition("/")[0]
        if index in self.subjects and index not in self._copied_indexes:
            self.subjects[index] = list(self.subjects[index])
        self._copied_indexes.add(index)
        super()._index_subject(domain, subject)


class ScratchState(FederationState):
    """A state that starts out equal to `base`, and applies commits without affecting it.

    It omits the bookkeeping that no merge depends on: audit entries, request IDs, conflict records, digests, and the
    list of unconfirmed writes.
    """

    table: ScratchTable

    def __init__(self, base: FederationState) -> None:
        table, conflicts, confirmations = ScratchTable(base.table), ConflictLedger(), Confirmations()
        conflicts.open_keys.update(base.conflicts.open_keys)
        confirmations.confirmed_sequences.update(base.confirmations.confirmed_sequences)
        copies: dict[int, Any] = {
            id(base.table): table,
            id(base.domains_of_subject): table.domains_of_subject,
            id(base.streams): dict(base.streams),
            id(base.conflicts): conflicts,
            id(base.confirmations): confirmations,
            id(base.digests): StateDigests(),
            id(base.requests): IdempotencyCache(capacity=0),
            id(base.audits): deque(maxlen=0),
        }
        vars(self).update(_copy_mutable(vars(base), copies))
        self.siblings = table.siblings
        self._copied_streams: set[StreamId] = set()
        # Any commit can unblock these streams.
        self._copy_streams(self.blocked)

    def apply(
        self,
        offset: int,
        commit: event_pb2.Commit,
        prepared_batches: dict[tuple[StreamId, int], ReceivedBatch] | None = None,
    ) -> AppliedCommit:
        """See `FederationState.apply`."""
        self._copy_streams(stream_from_message(batch.stream) for batch in commit.batches)
        return super().apply(offset, commit, prepared_batches)

    def _copy_streams(self, streams: Iterable[StreamId]) -> None:
        for stream in streams:
            if stream in self.streams and stream not in self._copied_streams:
                self.streams[stream] = _copy_mutable(self.streams[stream], {})
            self._copied_streams.add(stream)


def _copy_mutable[T](value: T, copies: dict[int, Any]) -> T:
    """Copies containers, messages and this package's objects recursively. `copies` has the copies made so far, by ID.

    Unlike `copy.deepcopy`, it shares tuples, which is much faster, and foreign objects such as the store.
    """
    if isinstance(value, tuple | str | bytes | int | frozenset | Enum):
        return value
    if id(value) in copies:
        return copies[id(value)]  # type: ignore[no-any-return]
    result: Any = value
    if isinstance(value, Message):
        result = copy.deepcopy(value)
    elif isinstance(value, set | array):
        result = copy.copy(value)
    elif isinstance(value, list | deque):
        result = copy.copy(value)
        result.clear()
        result.extend(_copy_mutable(item, copies) for item in value)
    elif isinstance(value, dict):
        result = copy.copy(value)
        for key, item in value.items():
            result[key] = _copy_mutable(item, copies)
    elif type(value).__module__.startswith("federation."):
        result = copy.copy(value)
        for name in getattr(value, "__slots__", None) or vars(value):
            if hasattr(value, name):
                object.__setattr__(result, name, _copy_mutable(getattr(value, name), copies))
    copies[id(value)] = result
    return result  # type: ignore[no-any-return]
