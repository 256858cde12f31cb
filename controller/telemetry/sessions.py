"""Trace spans for sync sessions: one per phase, and one per received event batch."""

import time
from collections.abc import Sequence

from controller.scheduling.token_bucket import TokenBucket
from federation.sync.phases import SyncPhase
from federation.sync.session import SyncSession
from souverix.internal.v1 import event_pb2
from souverix.telemetry.port import NO_SPAN, Span, Telemetry

#: Per-session rate limit for batch spans. A catch-up can deliver hundreds of batches.
MAX_INGEST_SPANS_PER_S = 10


class SessionTrace:
    """The trace of one sync session. Later phase spans and batch spans are children of the first phase's span."""

    def __init__(self, telemetry: Telemetry) -> None:
        self._telemetry = telemetry
        #: The trace context of the first span.
        self._root_context = ""
        self._span = NO_SPAN
        self._phase = SyncPhase.CLOSED
        self._ingest_spans = TokenBucket(MAX_INGEST_SPANS_PER_S, MAX_INGEST_SPANS_PER_S, time.monotonic())

    def update_phase(self, session: SyncSession) -> None:
        """Starts a new span if the session's phase has changed."""
        if session.phase is self._phase:
            return
        self.end()
        if session.phase is not SyncPhase.CLOSED:
            self._phase = session.phase
            self._span = self._telemetry.span(
                f"sync.{session.phase.value}", parent=self._root_context, attributes={"souverix.peer": session.peer}
            )
            self._root_context = self._root_context or self._span.context

    def end(self) -> None:
        """Ends the current span. Must be called when the session ends for any reason."""
        self._span.end()
        self._span, self._phase = NO_SPAN, SyncPhase.CLOSED

    def ingest(self, batches: Sequence[event_pb2.EventBatch], size_bytes: int) -> Span:
        """Returns a span that covers committing a received batch to the local log."""
        if not self._root_context or not self._ingest_spans.take(time.monotonic()):
            return NO_SPAN
        attributes = {"souverix.sync.batches": len(batches), "souverix.sync.size": size_bytes}
        return self._telemetry.span("sync.ingest", parent=self._root_context, attributes=attributes)
