"""Reports what one commit changed, for the components that follow the state."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, overload

from federation.errors import CorruptStore
from federation.events.aspects import DECLARED
from federation.events.codec import EventDecoder, Write
from federation.events.identifiers import Aspect, B, Key, StreamId
from souverix.v1 import audit_pb2

#: Aspects whose writes are transitions: the history of values matters, not only the latest one.
TRANSITION_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.history)


class AuditItem(NamedTuple):
    """An audit event with its position, as bytes, because a hundred thousand are kept in memory."""

    stream: StreamId
    sequence: int
    raw: bytes

    @property
    def write(self) -> Write[audit_pb2.AuditRecord]:
        """The event as a write. Raises `CorruptStore` if its body is unknown."""
        write = _DECODER.decode_stored(self.stream.origin, self.sequence, self.raw)
        if write is None:
            raise CorruptStore(f"audit entry {self.sequence} of {self.stream} has an unknown body")
        return write


_DECODER = EventDecoder()


#: Audit entries kept in memory for listing, and their bytes: that of a batch is large. The log has all.
MAX_AUDITS_IN_MEMORY = 100_000
MAX_AUDIT_BYTES_IN_MEMORY = 32 * 1024 * 1024


class RecentAudits(deque[AuditItem]):
    """The newest audit events, oldest first."""

    _size_bytes = 0

    def append(self, item: AuditItem) -> None:
        """Adds an event, and forgets those for which there is no room."""
        super().append(item)
        self._size_bytes += len(item.raw)
        while len(self) > MAX_AUDITS_IN_MEMORY or self._size_bytes > MAX_AUDIT_BYTES_IN_MEMORY:
            self._size_bytes -= len(self.popleft().raw)


#: Builds an `AuditItem` from a tuple of its parts.
as_audit_item: Callable[[tuple[Any, ...]], AuditItem] = partial(tuple.__new__, AuditItem)


class _Groups(NamedTuple):
    by_aspect: dict[Aspect, list[Key]]
    #: The subjects of nodes, by aspect.
    nodes: dict[Aspect, list[str]]
    others: list[Key]


@dataclass(slots=True)
class Applied:
    """What one commit changed."""

    offset: int
    #: Each key once, however often the commit changed it.
    keys: list[Key] = field(default_factory=list)
    streams: set[StreamId] = field(default_factory=set)
    audits: list[AuditItem] = field(default_factory=list)
    quarantined: list[tuple[StreamId, str]] = field(default_factory=list)
    #: Late writes of a former master that took effect.
    superseded: list[tuple[Key, Write]] = field(default_factory=list)
    #: All writes of transition aspects, including those replaced within the same commit.
    transitions: list[tuple[Key, Write]] = field(default_factory=list)
    #: True if the domain tree or the authority in it changed.
    authority_changed: bool = False
    _groups: _Groups | None = field(default=None, init=False, repr=False)

    @overload
    def of(self, aspect: Aspect[B], /) -> list[Key[B]]: ...

    @overload
    def of(self, *aspects: Aspect) -> list[Key]: ...

    def of(self, *aspects: Aspect) -> list[Key]:
        """Returns the changed keys of these aspects."""
        by_aspect = self._grouped().by_aspect
        return [key for aspect in aspects for key in by_aspect.get(aspect, ())]

    def nodes(self, without: Container[Aspect] = ()) -> list[str]:
        """Returns the subjects of the changed keys of nodes, except those of some aspects. A node can occur twice."""
        found: list[str] = []
        for aspect, subjects in self._grouped().nodes.items():
            if aspect not in without:
                found += subjects
        return found

    def nodes_with(self, aspect: Aspect) -> list[str]:
        """Returns the subjects of the nodes of which one aspect changed. Do not modify the result."""
        return self._grouped().nodes.get(aspect, [])

    def except_nodes(self) -> list[Key]:
        """Returns the changed keys that are not about nodes. Do not modify the result."""
        return self._grouped().others

    def _grouped(self) -> _Groups:
        """Groups the keys once for all components that follow a commit. Most keys of a large commit are about nodes."""
        if self._groups is None:
            by_aspect, nodes, others = self._groups = _Groups(
                defaultdict(list), defaultdict(list), []
            )
            for key in self.keys:
                _, subject, aspect = key
                by_aspect[aspect].append(key)
                if subject[:6] == "nodes/":
                    nodes[aspect].append(subject)
                else:
                    others.append(key)
        return self._groups
