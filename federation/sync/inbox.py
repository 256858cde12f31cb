"""Decodes the frames of runs that a peer sends.

A run in a packet names its stream. Others refer to it by a number, which is announced once per session.
"""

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
        self._streams: list[StreamId] = []
        self._index: dict[StreamId, int] = {}
        self._named: set[StreamId] = set()

    def take(self, runs: sync_pb2.Runs) -> list[tuple[StreamId, event_pb2.Run]]:
        """Returns the runs of a frame with their stream names. Raises `PeerError` and `InvalidWrite`."""
        limit = len(self._scope.state.streams) + MAX_STREAMS
        for intern in runs.interns:
            if intern.index != len(self._streams) or intern.index >= limit:
                raise PeerError(f"stream number {intern.index} is out of order")
            stream = stream_from_message(intern.stream)
            self._index[stream] = intern.index
            self._streams.append(stream)
        taken = [self._resolve(run) for run in runs.runs]
        self._named.update(stream for stream, _ in taken)
        if len(self._named) > limit:
            raise PeerError(f"the peer has named more than {limit} streams")
        return taken

    def ack(self, stream: StreamId, sequence: int) -> sync_pb2.StreamAck:
        """Returns an acknowledgement of a stream. It uses the stream's number if there is one, to save bytes."""
        index = self._index.get(stream)
        if index is not None:
            return sync_pb2.StreamAck(stream_index=index, sequence=sequence)
        return sync_pb2.StreamAck(stream=stream_to_message(stream), sequence=sequence)

    def _resolve(self, run: sync_pb2.InternedRun) -> tuple[StreamId, event_pb2.Run]:
        if run.HasField("stream"):
            stream = stream_from_message(run.stream)
        elif run.stream_index < len(self._streams):
            stream = self._streams[run.stream_index]
        else:
            raise PeerError(f"stream number {run.stream_index} was not announced")
        if self._scope.is_forbidden(stream):
            raise PeerError(f"the peer may not send events of domain {stream.domain}")
        resolved = event_pb2.Run(
            stream=stream_to_message(stream),
            first_sequence=run.first_sequence,
            events=run.events[:],
            seal=run.seal,
            removed_stamp=run.removed_stamp,
        )
        return stream, resolved
