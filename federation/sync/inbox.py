"""Decodes the frames of runs that a peer sends."""

from __future__ import annotations

from federation.errors import PeerError
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.sync.link_scope import LinkScope
from souverix.internal.v1 import event_pb2, sync_pb2

#: Largest number of streams that a session remembers beyond those in the log, so that a hostile peer cannot fill the
#: memory.
MAX_STREAMS = 100_000


class Inbox:
    """The receiving direction of one session."""

    def __init__(self, scope: LinkScope) -> None:
        self._scope = scope
        self._named: set[StreamId] = set()

    def take(self, runs: sync_pb2.Runs) -> list[tuple[StreamId, event_pb2.Run]]:
        """Returns the runs of a frame with their stream names. Raises `PeerError` and `InvalidWrite`."""
        limit = len(self._scope.state.streams) + MAX_STREAMS
        taken = [self._resolve(run) for run in runs.runs]
        self._named.update(stream for stream, _ in taken)
        if len(self._named) > limit:
            raise PeerError(f"the peer has named more than {limit} streams")
        return taken

    def _resolve(self, run: event_pb2.Run) -> tuple[StreamId, event_pb2.Run]:
        stream = stream_from_message(run.stream)
        if self._scope.is_forbidden(stream):
            raise PeerError(f"the peer may not send events of domain {stream.domain}")
        # A copy, so that unknown fields from the peer do not reach the log.
        resolved = event_pb2.Run(
            stream=stream_to_message(stream),
            first_sequence=run.first_sequence,
            events=run.events[:],
            seal=run.seal,
            removed_stamp=run.removed_stamp,
        )
        return stream, resolved
