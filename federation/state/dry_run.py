"""A partial view of the state, to which a dry run adds the events of one proposal after another.

A single proposal is not enough for that. Checks find domains, policies and nodes through the indexes of the committed
state, so a node could not be checked against a domain that the same proposal creates. A `ScratchState` would need
signed commits, and cannot hide anything from the caller.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from federation.events.aspects import AUTHORITY, DESIRED_STATE
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings, merge
from federation.state.scratch import ScratchTable
from federation.state.state import FederationState
from federation.state.table import Aspects, SubjectTable

#: Given a domain and a kind of subject, such as "nodes", returns whether the view includes those committed subjects.
SubjectFilter = Callable[[str, str], bool]


class DryRunState(FederationState):
    """The subjects of `base` that pass `includes`, and the events that were passed to `assume`.

    Only the values and the domain tree are separate from `base`. Nothing may apply a commit to this state.
    """

    def __init__(self, base: FederationState, includes: SubjectFilter) -> None:
        vars(self).update(vars(base))
        self.table = ScratchTable(_FilteredTable(base.table, includes))
        self.siblings = self.table.siblings
        self.domains_of_subject = self.table.domains_of_subject
        self.authority = base.authority.select(lambda domain: includes(domain, "domains"))
        self._last_sequences: dict[StreamId, int] = {}
        #: The domain and subject of each node with an assumed override, which no index of committed nodes shows.
        self.overridden_nodes: list[tuple[str, str]] = []

    def assume(self, events: Sequence[tuple[StreamId, Write]]) -> None:
        """Adds the events of a proposal on this state, as if it had been committed."""
        for stream, write in events:
            aspects = self.table.mutable_aspects(stream.domain, write.subject)
            siblings = aspects.get(write.aspect)
            aspects[write.aspect] = merge(siblings, write) if siblings else (write,)
            self._last_sequences[stream] = write.sequence
            if write.aspect == AUTHORITY:
                self.authority.put(write.body())
            elif write.aspect == DESIRED_STATE:
                self.overridden_nodes.append((stream.domain, write.subject))
        # A new offset makes readers check every cached policy history again, and none depends on a node.
        if not all(write.subject.startswith("nodes/") for _, write in events):
            self.next_offset += 1

    def received(self, stream: StreamId) -> int:
        """Returns the sequence number of the stream's last committed or assumed event, or 0."""
        return max(super().received(stream), self._last_sequences.get(stream, 0))


class _FilteredTable(SubjectTable):
    """The subjects of `base` that pass `includes`, which can be looked up, but neither scanned nor updated."""

    def __init__(self, base: SubjectTable, includes: SubjectFilter) -> None:
        super().__init__()
        self._base, self._includes = base, includes
        self.subjects = {index: subjects for index, subjects in base.subjects.items() if includes(*index)}
        for domain, kind in self.subjects:
            self.domains_of_kind.setdefault(kind, []).append(domain)
        self.domains_of_subject = cast(Any, _FilteredDomains(base, self._has))

    def _has(self, domain: str, subject: str) -> bool:
        return self._includes(domain, subject.partition("/")[0])

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        return self._base.siblings(key) if self._has(key[0], key[1]) else ()

    def get_if_hot(self, domain: str, subject: str) -> Aspects | None:
        return self._base.get_if_hot(domain, subject) if self._has(domain, subject) else None

    def mark(self, domain: str, subject: str) -> int | None:
        return self._base.mark(domain, subject) if self._has(domain, subject) else None

    def peek(self, domain: str, subject: str) -> Aspects:
        return self._base.peek(domain, subject) if self._has(domain, subject) else {}

    def peek_all(self, subjects: Iterable[str]) -> dict[tuple[str, str], Aspects]:
        return {name: aspects for name, aspects in self._base.peek_all(subjects).items() if self._has(*name)}


class _FilteredDomains(Mapping[str, tuple[str, ...]]):
    """The `domains_of_subject` of a table, limited to the pairs of domain and subject that pass `includes`."""

    def __init__(self, table: SubjectTable, includes: Callable[[str, str], bool]) -> None:
        self._domains, self._includes = table.domains_of_subject, includes

    def __getitem__(self, subject: str) -> tuple[str, ...]:
        if domains := tuple(domain for domain in self._domains[subject] if self._includes(domain, subject)):
            return domains
        raise KeyError(subject)

    def __iter__(self) -> Iterator[str]:
        return (subject for subject in self._domains if subject in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)
