"""Describes the changes made by one commit, for read models and other subscribers."""

import enum
from collections import defaultdict, deque
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, overload

from federation.errors import CorruptStore
from federation.events.aspects import DECLARED
from federation.events.codec import EventDecoder, Write
from federation.events.identifiers import Aspect, Key, StreamId
from souverix.v1 import audit_pb2

#: Aspects for which the history of values is tracked in addition to the latest value.
TRANSITION_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.history)


class AuditItem(NamedTuple):
    """An audit event and its stream position. It stays serialized because up to 100,000 are kept in memory."""

    stream: StreamId
    sequence: int
    raw: bytes

    @property
    def write(self) -> Write[audit_pb2.AuditRecord]:
        """The decoded event. Raises `CorruptStore` if the event type is unknown."""
        write = _DECODER.decode_stored(self.stream.origin, self.sequence, self.raw)
        if write is None:
            raise CorruptStore(f"audit entry {self.sequence} of {self.stream} has an unknown event type")
        return write


_DECODER = EventDecoder()


#: Limits on the audit entries cached for listing. The size limit matters because batch requests create large entries.
#: Older entries remain in the log.
MAX_AUDITS_IN_MEMORY = 100_000
MAX_AUDIT_BYTES_IN_MEMORY = 32 * 1024 * 1024


class RecentAudits(deque[AuditItem]):
    """The most recent audit events, oldest first."""

    _size_bytes = 0

    def append(self, item: AuditItem) -> None:
        """Appends an event, evicting the oldest events to stay within the limits."""
        super().append(item)
        self._size_bytes += len(item.raw)
        while len(self) > MAX_AUDITS_IN_MEMORY or self._size_bytes > MAX_AUDIT_BYTES_IN_MEMORY:
            self._size_bytes -= len(self.popleft().raw)


#: Fast `AuditItem` constructor that takes a tuple of fields.
as_audit_item: Callable[[tuple[Any, ...]], AuditItem] = partial(tuple.__new__, AuditItem)


class Topic(enum.StrEnum):
    """The changes that a listener can declare with `listens_to`, besides aspects and collections."""

    #: `AppliedCommit.authority_changed` and `AppliedCommit.authority_domains`.
    AUTHORITY_CHANGES = "authority changes"
    #: `AppliedCommit.holds_changed`.
    HOLD_CHANGES = "hold changes"
    #: `AppliedCommit.non_node_keys`.
    NON_NODE_KEYS = "non-node keys"


def listens_to[Listener: Callable[..., Any]](*topics: str) -> Callable[[Listener], Listener]:
    """Declares that a commit listener is only called for commits that have one of `topics`.

    A listener without a declaration is called for every commit. Leave it out if the listener reads anything that no
    topic covers, such as a commit's streams, or if it checks the state regardless of what the commit has changed.

    Args:
        topics: Aspects, members of `Topic`, and the prefixes of collections other than nodes, such as "artifacts/".
    """

    def declare(listener: Listener) -> Listener:
        vars(listener)["topics"] = frozenset(topics)
        return listener

    return declare


def get_declared_topics(listener: Callable[..., Any]) -> frozenset[str] | None:
    """Returns the topics that a listener has declared with `listens_to`, or None if it needs every commit."""
    return getattr(listener, "topics", None)


class _KeyGroups(NamedTuple):
    by_aspect: dict[Aspect, list[Key]]
    #: Node subjects, by aspect.
    nodes: dict[Aspect, list[str]]
    others: list[Key]


@dataclass(slots=True)
class AppliedCommit:
    """The changes made by applying one commit."""

    offset: int
    #: The changed keys, without duplicates.
    keys: list[Key] = field(default_factory=list)
    streams: set[StreamId] = field(default_factory=set)
    audits: list[AuditItem] = field(default_factory=list)
    quarantined: list[tuple[StreamId, str]] = field(default_factory=list)
    #: Applied writes that a former master-of-record made after losing its authority.
    superseded: list[tuple[Key, Write]] = field(default_factory=list)
    #: All writes of transition aspects, including those replaced within the same commit.
    transitions: list[tuple[Key, Write]] = field(default_factory=list)
    #: True if the domain tree, an authority record or a signing key may have changed.
    authority_changed: bool = False
    #: The domains in which those changes were made.
    authority_domains: set[str] = field(default_factory=set)
    #: True if a backlog hold has started, grown or ended.
    holds_changed: bool = False
    _groups: _KeyGroups | None = field(default=None, init=False, repr=False)

    def record_authority_change(self, domain: str) -> None:
        """Records that a domain's membership, authority record or signing keys may have changed."""
        self.authority_changed = True
        self.authority_domains.add(domain)

    @overload
    def select_keys[B](self, aspect: Aspect[B], /) -> list[Key[B]]: ...

    @overload
    def select_keys(self, *aspects: Aspect) -> list[Key]: ...

    def select_keys(self, *aspects: Aspect) -> list[Key]:
        """Returns the changed keys that have one of the given aspects."""
        by_aspect = (self._groups or self._group_keys()).by_aspect
        return list(chain.from_iterable(filter(None, map(by_aspect.get, aspects))))

    def select_resources(self, collections: str | tuple[str, ...], *aspects: Aspect) -> list[Key]:
        """Returns the changed keys that have one of `aspects`, in non-node collections such as "artifacts/"."""
        return [key for key in self.non_node_keys() if key.aspect in aspects and key.subject.startswith(collections)]

    def list_topics(self) -> frozenset[str]:
        """Returns the topics of the commit. See `listens_to`."""
        by_aspect, _, others = self._groups or self._group_keys()
        topics: set[str] = set(by_aspect)
        if others:
            topics.update((Topic.NON_NODE_KEYS, *(key.subject.partition("/")[0] + "/" for key in others)))
        if self.authority_changed:
            topics.add(Topic.AUTHORITY_CHANGES)
        if self.holds_changed:
            topics.add(Topic.HOLD_CHANGES)
        return frozenset(topics)

    def nodes(self, without: Container[Aspect] = ()) -> list[str]:
        """Returns the names of the changed nodes, possibly with duplicates. Ignores the event types in `without`."""
        node_subjects: list[str] = []
        for aspect, subjects in (self._groups or self._group_keys()).nodes.items():
            if aspect not in without:
                node_subjects += subjects
        return node_subjects

    def find_changed_nodes(self, aspect: Aspect) -> list[str]:
        """Returns the names of the nodes for which `aspect` changed. Do not modify the result."""
        return (self._groups or self._group_keys()).nodes.get(aspect, [])

    def non_node_keys(self) -> list[Key]:
        """Returns the changed keys whose subject is not a node. Do not modify the result."""
        return (self._groups or self._group_keys()).others

    def _group_keys(self) -> _KeyGroups:
        """Groups the keys by aspect, caching the result for all subscribers. Large commits are mostly node keys."""
        by_aspect, nodes, others = self._groups = _KeyGroups(defaultdict(list), defaultdict(list), [])
        for key in self.keys:
            _, subject, aspect = key
            by_aspect[aspect].append(key)
            if subject[:6] == "nodes/":
                nodes[aspect].append(subject)
            else:
                others.append(key)
        return self._groups
