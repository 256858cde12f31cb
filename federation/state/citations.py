"""Holds back an event whose causal context cites upstream events that this controller lacks.

A context can claim to supersede writes that do not exist yet. For example, a stolen zone writes a role binding that
cites the root's event 1,000,000,000, so that the merge would ignore the root's deletion of the binding. Such an event
waits instead. Nobody inherits its context, and the zone's revocation voids it like any other unapplied event.

Two kinds of citations never wait:

- A citation of an incarnation that has ended, because a restore or revocation may have removed the event permanently.
- A citation of the writer itself or of a downstream controller. A parent's stream could otherwise wait for a child's
  void events, ahead of the revocation that voids them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import takewhile

from federation.events.codec import Write
from federation.events.identifiers import Origin, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.restrictions import StreamRestrictions
from federation.rules.streams import StreamState
from federation.state.stream_directory import StreamDirectory


@dataclass(slots=True)
class CitationChecker:
    """Checks causal contexts against the streams in the local log."""

    streams: Mapping[StreamId, StreamState]
    directory: StreamDirectory
    authority: AuthorityTable
    restrictions: StreamRestrictions

    def iter_premature(self, stream: StreamId, writes: Iterable[Write | None]) -> Iterator[int]:
        """Yields the sequence numbers of the writes that must wait for an upstream event."""
        domain, writer, lane = stream
        path = reversed(self.authority.controllers_on_path(domain))
        upstream = set(takewhile(writer.controller.__ne__, path))
        ended: set[Origin] = set()
        for write in filter(None, writes if upstream else ()):
            for dot in write.context:
                origin = dot.origin
                if origin is writer or origin.controller not in upstream or origin in ended:
                    continue
                cited = self.streams.get(StreamId(domain, origin, lane))
                if dot.sequence <= (cited.received if cited else 0) or write.aspect.grow_only:
                    continue
                if not self._has_ended(origin):
                    yield write.sequence
                    break
                ended.add(origin)

    def _has_ended(self, origin: Origin) -> bool:
        """Returns whether an incarnation is revoked, or has a successor. Unapplied events could be forged."""
        controller, incarnation = origin
        return incarnation <= self.restrictions.revoked_incarnation(controller) or any(
            stream.origin.incarnation > incarnation and self.streams[stream].applied
            for stream in self.directory.list_written_by(controller)
        )
