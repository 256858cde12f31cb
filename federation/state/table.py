"""The table of merged values, indexed by domain, subject and aspect.

A *hot* subject has its aspects in memory. A *cold* subject has been evicted to a `ColdSubjects` store. Only its name
and a *mark* stay in memory: a small integer summary that the caller of `evict` supplies. Reading a cold subject makes
it hot again, except through `peek`. Without a store, all subjects are hot.

Most writes in a large fleet are reports of cold nodes. A report (the node's actual state) can therefore be read and
replaced on its own, while the node stays cold.

Commands and deliveries are neither hot nor cold, and are not in the in-memory indexes: see `federation.state.commands`.
"""

from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from typing import Protocol

from federation.errors import CorruptStore
from federation.events.aspects import ACTUAL_STATE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, as_key
from federation.events.merge import Siblings
from federation.fields.values import is_concurrent
from federation.state.commands import COMMAND_PREFIX, CommandTable

#: The current values of one subject in one domain, by aspect.
Aspects = dict[Aspect, Siblings]


class ColdSubjects(Protocol):
    """The store for subjects that are not in memory. By default, it has no separate access to reports."""

    def load(self, domain: str, subject: str) -> Aspects:
        """Returns the stored aspects of a cold subject, which the table then keeps in memory."""

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        """Returns the stored aspects of `subjects` without making them hot."""

    def peek_reports(self, domain: str, subjects: Sequence[str]) -> dict[str, Write]:
        """Returns the reports of cold subjects. The caller must read an omitted subject in full."""
        return {}

    def replace_report(self, domain: str, previous: Write, report: Write) -> bool:
        """Replaces a cold subject's report. Returns False, with no effect, if the subject's mark might change."""
        return False


class _NoColdStore(ColdSubjects):
    """The placeholder used when no store is attached, in which case no subject may be evicted."""

    def load(self, domain: str, subject: str) -> Aspects:
        raise CorruptStore(f"{subject} in domain {domain} was evicted, but no store is attached")

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        return {subject: self.load(domain, subject) for subject in subjects}


class SubjectTable:
    """Maps keys to concurrent values, with an index of subjects.

    Memory per subject: about 250 bytes for its name and three index entries, plus 0.9 KB per aspect if it is hot.
    """

    def __init__(self) -> None:
        #: domain -> subject -> its aspects, or the mark of a cold subject.
        self._by_domain: dict[str, dict[str, Aspects | int]] = {}
        self._cold: ColdSubjects = _NoColdStore()
        self.commands = CommandTable()
        #: (domain, kind) -> subjects, in the order in which they first appeared.
        self.subjects: dict[tuple[str, str], list[str]] = {}
        #: kind -> the domains that have subjects of that kind.
        self.domains_of_kind: dict[str, list[str]] = {}
        #: The domains in which each subject has been written. Tuples of one or two domains are interned.
        #: For commands, use `find_domains`.
        self.domains_of_subject: MutableMapping[str, tuple[str, ...]] = {}
        #: The nodes that have been written in several domains, because they have moved or their ID collides.
        self.shared_nodes: list[str] = []
        self._interned_domains: dict[tuple[str, ...], tuple[str, ...]] = {}

    def attach(self, cold: ColdSubjects) -> None:
        """Sets the store that holds the cold subjects."""
        self._cold = cold

    # Queries.

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns a key's concurrent values, or an empty tuple if it was never written. Loads a cold subject."""
        domain, subject, aspect = key
        subjects = self._by_domain.get(domain)
        aspects = subjects.get(subject) if subjects is not None else None
        if not isinstance(aspects, dict):
            if aspects is not None:
                aspects = self._load(domain, subject)
            elif subject.startswith(COMMAND_PREFIX):
                aspects = self.commands.get_aspects(domain, subject)
            else:
                return ()
        return aspects.get(aspect, ())

    def find_domains(self, subject: str) -> tuple[str, ...]:
        """Returns the domains in which a subject of any kind has been written."""
        if subject.startswith(COMMAND_PREFIX):
            return self.commands.find_domains(subject)
        return self.domains_of_subject.get(subject, ())

    def get_if_hot(self, domain: str, subject: str) -> Aspects | None:
        """Returns a subject's values if they are in memory, or None otherwise. Do not modify the result."""
        subjects = self._by_domain.get(domain)
        aspects = subjects.get(subject) if subjects is not None else None
        return aspects if isinstance(aspects, dict) else None

    def mark(self, domain: str, subject: str) -> int | None:
        """Returns the summary flags kept in memory for an evicted subject, or None if it is not evicted or unknown."""
        subjects = self._by_domain.get(domain)
        mark = subjects.get(subject) if subjects is not None else None
        return mark if isinstance(mark, int) else None

    def list_marked(self, domain: str, mask: int) -> list[str]:
        """Returns a domain's hot subjects, and the cold ones whose mark has any bit of `mask`."""
        return [
            subject
            for subject, entry in self._by_domain.get(domain, {}).items()
            if type(entry) is not int or entry & mask
        ]

    def iter_concurrent_nodes(self, domain: str) -> Iterator[str]:
        """Yields a domain's nodes that have concurrent values. These are always hot."""
        for subject, entry in self._by_domain.get(domain, {}).items():
            if type(entry) is dict and subject.startswith("nodes/") and max(map(len, entry.values()), default=0) > 1:
                yield subject

    def peek(self, domain: str, subject: str) -> Aspects:
        """Returns a subject's values (empty if unknown) without caching them in memory. Do not modify the result."""
        aspects = self.get_if_hot(domain, subject)
        if aspects is not None:
            return aspects
        if subject.startswith(COMMAND_PREFIX):
            return self.commands.get_aspects(domain, subject)
        if subject not in self._by_domain.get(domain, ()):
            return {}
        return self._cold.peek(domain, [subject])[subject]

    def peek_all(self, subjects: Iterable[str]) -> dict[tuple[str, str], Aspects]:
        """Reads the evicted subjects among `subjects` in one batch, without caching them in memory.

        Returns their values by (domain, subject). Do not modify the result.
        """
        cold_subjects: dict[str, list[str]] = {}
        for subject in subjects:
            for domain in self.domains_of_subject.get(subject, ()):
                if isinstance(self._by_domain[domain].get(subject), int):
                    cold_subjects.setdefault(domain, []).append(subject)
        return {
            (domain, subject): aspects
            for domain, batch in cold_subjects.items()
            for subject, aspects in self._cold.peek(domain, batch).items()
        }

    def peek_cold_reports(self, domain: str, subjects: Iterable[str]) -> dict[str, Write]:
        """Returns the reports of the cold subjects among `subjects`, without decoding their other aspects."""
        entries = self._by_domain.get(domain, {})
        cold_subjects = [subject for subject in subjects if isinstance(entries.get(subject), int)]
        return self._cold.peek_reports(domain, cold_subjects) if cold_subjects else {}

    def items(self) -> Iterator[tuple[Key, Siblings]]:
        """Yields every key with its concurrent values, without caching evicted subjects in memory."""
        for domain, subject in self.iter_all_subjects():
            for aspect, siblings in self.peek(domain, subject).items():
                yield as_key((domain, subject, aspect)), siblings

    def iter_all_subjects(self) -> Iterator[tuple[str, str]]:
        """Yields every (domain, subject), including commands and deliveries."""
        for (domain, _), subjects in self.subjects.items():
            yield from ((domain, subject) for subject in subjects)
        for domain in self.commands.list_domains():
            yield from ((domain, subject) for subject in self.commands.iter_subjects(domain))

    # Updates.

    def mutable_aspects(self, domain: str, subject: str) -> Aspects:
        """Returns a subject's aspects for the caller to modify, loading or creating the subject if necessary."""
        subjects = self._by_domain.get(domain)
        if subjects is None:
            subjects = self._by_domain[domain] = {}
        aspects = subjects.get(subject)
        if isinstance(aspects, dict):
            return aspects
        if aspects is not None:
            return self._load(domain, subject)
        if subject.startswith(COMMAND_PREFIX):
            return self.commands.mutable_aspects(domain, subject)
        aspects = subjects[subject] = {}
        self._index_subject(domain, subject)
        return aspects

    def replace_cold_report(self, domain: str, previous: Write, report: Write) -> None:
        """Replaces `previous`, the report of a cold subject. Loads the subject only if its mark might change."""
        if not self._cold.replace_report(domain, previous, report):
            self._load(domain, report.subject)[ACTUAL_STATE] = (report,)

    def put_stored(self, rows: Iterable[tuple[str, str, Aspects | int]]) -> None:
        """Registers stored subjects, given as (domain, subject, aspects or mark). Known subjects are skipped.

        A restart passes every node, so the indexes are looked up only once for each domain and kind.
        """
        domains_of_subject = self.domains_of_subject
        cache: dict[tuple[str, str], tuple[dict[str, Aspects | int], list[str], tuple[str, ...]]] = {}
        for domain, subject, entry in rows:
            key = domain, subject.partition("/")[0]
            is_new = subject not in domains_of_subject
            if is_new and (indexes := cache.get(key)):
                entries, subjects, domains = indexes
                entries[subject] = entry
                subjects.append(subject)
                domains_of_subject[subject] = domains
            elif subject not in (entries := self._by_domain.setdefault(domain, {})):
                entries[subject] = entry
                self._index_subject(domain, subject)
                if is_new:
                    cache[key] = entries, self.subjects[key], domains_of_subject[subject]

    def evict(self, domain: str, subject: str, mark: int = 0) -> bool:
        """Evicts a subject's aspects from memory, and returns whether the subject is now cold.

        The store must already have the current aspects. A subject with concurrent values is not evicted, because its
        winner may still change and open conflicts are read often. Most marks should be below 256, because CPython
        shares these small integers and they use no extra memory.
        """
        aspects = self.get_if_hot(domain, subject)
        if aspects is None:
            return self.mark(domain, subject) is not None
        if any(map(is_concurrent, aspects.values())):
            return False
        self._by_domain[domain][subject] = mark
        return True

    def _load(self, domain: str, subject: str) -> Aspects:
        aspects = self._by_domain[domain][subject] = self._cold.load(domain, subject)
        return aspects

    def _index_subject(self, domain: str, subject: str) -> None:
        kind = subject.partition("/")[0]
        subjects = self.subjects.get((domain, kind))
        if subjects is None:
            subjects = self.subjects[domain, kind] = []
            self.domains_of_kind.setdefault(kind, []).append(domain)
        subjects.append(subject)
        domains = (*self.domains_of_subject.get(subject, ()), domain)
        if len(domains) == 2 and kind == "nodes":
            self.shared_nodes.append(subject)
        # Every domain writes a domain rollout's record, in any order, so longer tuples rarely repeat.
        if len(domains) <= 2:
            domains = self._interned_domains.setdefault(domains, domains)
        self.domains_of_subject[subject] = domains
