"""Holds back an event whose causal context cites upstream events that this controller lacks.

A context can claim to supersede writes that do not exist yet. For example, a stolen zone writes a role binding that
cites the root's event 1,000,000,000, so that the merge would ignore the root's deletion of the binding. Such an event
waits instead. Nobody inherits its context, and the zone's revocation voids it like any other unapplied event.

Three kinds of citations never wait:

- A citation of an incarnation that has ended, because a restore or revocation may have removed the event permanently.
- A citation of a key generation that has not been granted. Nobody can guess a future generation, and no revocation
  would end an invented one, so an honest writer that inherits the citation would wait forever.
- A citation of the writer itself or of the domain's own controller. A parent's stream could otherwise wait for a
  child's void events, ahead of the revocation that voids them.

Nothing waits either once another writer in the domain has been revoked. Honest writers may have inherited its claim,
and must not stay blocked. Wherever events do not wait, `federation.events.aliases` protects the cited writer.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from federation.events.codec import Write
from federation.events.identifiers import Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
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
    keys: KeyRing

    def iter_premature(self, stream: StreamId, writes: Iterable[Write | None]) -> Iterator[int]:
        """Yields the sequence numbers of the writes that must wait for an upstream event."""
        domain, writer, lane = stream
        upstream = set(self.authority.controllers_on_path(domain)[1:]) - {writer.controller}
        ended: set[Origin] = set()
        for write in filter(None, writes if upstream else ()):
            for dot in write.context:
                origin = dot.origin
                if origin is writer or origin.controller not in upstream or origin in ended:
                    continue
                cited = self.streams.get(StreamId(domain, origin, lane))
                if dot.sequence <= (cited.received if cited else 0) or write.aspect.grow_only:
                    continue
                if not (self._has_ended(origin) or self._may_have_inherited(stream)):
                    yield write.sequence
                    break
                ended.add(origin)

    def _may_have_inherited(self, stream: StreamId) -> bool:
        """Returns whether another writer in the stream's domain, or its writer's predecessor, has been revoked."""
        writer, incarnation = stream.origin
        return any(
            self.restrictions.revoked_incarnation(controller)
            for controller in self.authority.controllers_on_path(stream.domain)
            if controller != writer or get_generation(incarnation) != FIRST_INCARNATION
        )

    def _has_ended(self, origin: Origin) -> bool:
        """Returns whether an incarnation is ungranted, revoked or succeeded. Unapplied events could be forged."""
        controller, incarnation = origin
        if get_generation(incarnation) not in (FIRST_INCARNATION, *self.keys.list_generations(controller)):
            return True
        return incarnation <= self.restrictions.revoked_incarnation(controller) or any(
            stream.origin.incarnation > incarnation and self.streams[stream].applied
            for stream in self.directory.list_written_by(controller)
        )
