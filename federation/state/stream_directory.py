"""Finds streams by domain and by recent activity, so that a sync session never scans the streams of other subtrees."""

from collections import deque
from collections.abc import Collection, Iterable
from itertools import islice

from federation.events.identifiers import Lane, StreamId

#: Number of appends that are remembered. A query that reaches further back lists the streams by domain instead.
MAX_RECENT_APPENDS = 4096

_TYPICAL_STREAMS_PER_DOMAIN = len(Lane)


class StreamDirectory:
    """An index of the stream IDs in a log. Streams are never removed."""

    def __init__(self) -> None:
        self._by_domain: dict[str, list[StreamId]] = {}
        self._by_writer: dict[str, list[StreamId]] = {}
        self._ordinals: dict[StreamId, int] = {}
        self._recent_appends: deque[tuple[int, StreamId]] = deque(maxlen=MAX_RECENT_APPENDS)

    def add(self, stream: StreamId) -> None:
        """Adds a new stream."""
        self._by_domain.setdefault(stream.domain, []).append(stream)
        self._by_writer.setdefault(stream.origin.controller, []).append(stream)
        self._ordinals[stream] = len(self._ordinals)

    def record_append(self, stream: StreamId, offset: int) -> None:
        """Records that the commit at `offset` has events of `stream`."""
        self._recent_appends.append((offset, stream))

    def list_domains(self) -> Collection[str]:
        """Returns the domains that have a stream."""
        return self._by_domain.keys()

    def list_streams(self, domains: Iterable[str]) -> list[StreamId]:
        """Returns the streams of `domains`."""
        streams: list[StreamId] = []
        for domain in domains:
            streams += self._by_domain.get(domain, ())
        return streams

    def list_in_log_order(self, domains: Iterable[str]) -> list[StreamId]:
        """Returns the streams of `domains`, in the order in which they were added."""
        return sorted(self.list_streams(domains), key=self._ordinals.__getitem__)

    def list_written_by(self, controller: str) -> Collection[StreamId]:
        """Returns the streams that a controller wrote, in all its incarnations."""
        return self._by_writer.get(controller, ())

    def list_changed(self, first_offset: int, domains: Collection[str]) -> Collection[StreamId]:
        """Returns the streams of `domains` that may have events in the commits from `first_offset` on.

        The cost is proportional to the number of such events or the number of domains, whichever is smaller.
        """
        changed_streams: dict[StreamId, None] = {}
        max_appends = _TYPICAL_STREAMS_PER_DOMAIN * len(domains)
        for offset, stream in islice(reversed(self._recent_appends), max_appends):
            if offset < first_offset:
                return changed_streams
            if stream.domain in domains:
                changed_streams[stream] = None
        return self.list_streams(domains)
