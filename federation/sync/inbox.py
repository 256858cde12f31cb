"""Decodes the frames of runs that a peer sends."""

from __future__ import annotations

from federation.errors import PeerError
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.sync.link_scope import LinkScope
from souverix.internal.v1 import event_pb2, sync_pb2

#: Maximum number of streams that a session tracks in addition to those in the log, so that a malicious peer cannot
#: exhaust memory.
MAX_STREAMS = 100_000


class Inbox:
    """Validates the event runs that the peer sends in one session."""

    def __init__(self, scope: LinkScope) -> None:
        self._scope = scope
        self._named: set[StreamId] = set()

    def take(self, runs: sync_pb2.Runs) -> list[tuple[StreamId, event_pb2.Run]]:
        """Returns the runs in a frame, each with its stream ID.

        Raises:
            PeerError: If the peer sends a forbidden stream or too many streams.
            InvalidWrite: If a stream ID is malformed.
        """
        limit = len(self._scope.state.streams) + MAX_STREAMS
        parsed_runs = [self._resolve(run) for run in runs.runs]
        self._named.update(stream for stream, _ in parsed_runs)
        if len(self._named) > limit:
            raise PeerError(f"the peer sent too many distinct streams (limit {limit})")
        return parsed_runs

    def _resolve(self, run: event_pb2.Run) -> tuple[StreamId, event_pb2.Run]:
        stream = stream_from_message(run.stream)
        if self._scope.is_forbidden(stream):
            raise PeerError(f"the peer is not allowed to send events for domain {stream.domain}")
        # Copy the run, so that unknown fields from the peer do not reach the log.
        sanitized_run = event_pb2.Run(
            stream=stream_to_message(stream),
            first_sequence=run.first_sequence,
            events=run.events[:],
            seal=run.seal,
            removed_stamp=run.removed_stamp,
        )
        return stream, sanitized_run
