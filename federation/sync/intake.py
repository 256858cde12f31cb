"""The receiving side of a sync session: validates incoming batches and enforces a child's limits.

Events that exceed a rate limit are dropped, and the child is told to wait. They are not acknowledged, so the child
sends them again when the throttle is lifted. If a child ignores the throttle, the parent later detects a gap in the
stream and the positions are compared again.
"""

from collections.abc import Callable, Iterable, Sequence

from federation.errors import PeerError
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.child_limits import CATEGORY_BY_LANE, LANES_BY_CATEGORY, ChildBudget, ChildThrottle, DataCategory
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import MAX_JOINED_BYTES
from federation.sync.settings import ReplayLimit
from souverix.internal.v1 import event_pb2, sync_pb2

_KNOWN_CATEGORIES = frozenset(map(int, DataCategory))

ArrivedBatch = tuple[StreamId, event_pb2.EventBatch]

#: Maximum number of streams that a session tracks in addition to those in the log, so that a malicious peer cannot
#: exhaust memory.
MAX_STREAMS = 100_000

#: Replay slots exist to limit CPU load. A child that has not had a full frame waiting to be processed for this long is
#: limited by its link, so it continues without a slot.
SLOW_LINK_AFTER_MS = 10_000


class ReplaySlot:
    """A child's slot among the limited number of peers that may replay a large backlog concurrently.

    `events` is the backlog size from the peer's hello. `limit` is None on the connecting side.
    """

    def __init__(self, limit: ReplayLimit | None, peer: str, events: int, now_ms: int) -> None:
        self._limit = limit
        self._peer = peer
        self._remaining_events = events
        self._last_active_at_ms = now_ms

    def record_events(self, events: int, waiting_bytes: int, now_ms: int) -> None:
        """Deducts received events from the backlog. `waiting_bytes` is the amount received but not yet durable."""
        self._remaining_events -= events
        if waiting_bytes >= MAX_JOINED_BYTES:
            self._last_active_at_ms = now_ms
        if self._remaining_events <= 0:
            self.release()

    def tick(self, waiting_bytes: int, now_ms: int) -> None:
        """Releases the slot if the child is limited by a slow link."""
        if waiting_bytes < MAX_JOINED_BYTES and now_ms - self._last_active_at_ms >= SLOW_LINK_AFTER_MS:
            self.release()

    def release(self) -> None:
        """Releases the slot."""
        if self._limit is not None:
            self._limit.release(self._peer)


class Inbox:
    """Validates the event batches that the peer sends in one session."""

    def __init__(self, scope: LinkScope) -> None:
        self._scope = scope
        self._seen_streams: set[StreamId] = set()

    def parse_batches(self, batches: sync_pb2.EventBatches) -> list[tuple[StreamId, event_pb2.EventBatch]]:
        """Returns the batches in a frame, each with its stream ID.

        Raises:
            PeerError: If the peer sends a forbidden stream or too many streams.
            InvalidWrite: If a stream ID is malformed.
        """
        limit = len(self._scope.state.streams) + MAX_STREAMS
        parsed_batches = [self._parse_batch(batch) for batch in batches.batches]
        self._seen_streams.update(stream for stream, _ in parsed_batches)
        if len(self._seen_streams) > limit:
            raise PeerError(f"the peer sent too many distinct streams (limit {limit})")
        return parsed_batches

    def _parse_batch(self, batch: event_pb2.EventBatch) -> tuple[StreamId, event_pb2.EventBatch]:
        stream = stream_from_message(batch.stream)
        if self._scope.is_forbidden(stream):
            raise PeerError(f"the peer is not allowed to send events for domain {stream.domain}")
        # Copy the batch, so that unknown fields from the peer do not reach the log.
        sanitized_batch = event_pb2.EventBatch(
            stream=stream_to_message(stream),
            first_sequence=batch.first_sequence,
            events=batch.events[:],
            signature=batch.signature,
            removed_hlc=batch.removed_hlc,
            arrivals=batch.arrivals,
        )
        return stream, sanitized_batch


class IntakeLimiter:
    """Enforces a child's rate limits in one session, and reports throttling in credit frames.

    `get_budget` looks up a child's rate limiter by controller ID. It is None if the peer is not rate limited.
    """

    def __init__(
        self, state: FederationState, scope: LinkScope, get_budget: Callable[[str], ChildBudget] | None
    ) -> None:
        self._get_budget = get_budget
        self._budget: ChildBudget | None = None
        self._state = state
        self._scope = scope
        #: The throttled categories that were last reported to the child.
        self._announced_categories: set[DataCategory] = set()

    @property
    def is_throttling(self) -> bool:
        """Whether the child has been told to wait."""
        return bool(self._announced_categories)

    def start(self, controller: str) -> None:
        """Starts enforcing the limits of the peer `controller`."""
        if self._get_budget is not None:
            self._budget = self._get_budget(controller)

    def admit_batches(self, batches: Sequence[ArrivedBatch], now_ms: int) -> list[ArrivedBatch]:
        """Returns the batches that are not throttled, and charges their new events against the limits.

        A single frame may overshoot a limit. Upstream events that the child is returning after a log rollback are
        always accepted.
        """
        if self._budget is None:
            return list(batches)
        throttled_categories = {throttle.data for throttle in self._budget.throttles(now_ms)}
        accepted_batches = []
        for stream, batch in batches:
            if self._scope.is_from_downstream(stream):
                category = CATEGORY_BY_LANE[stream.lane]
                if category in throttled_categories:
                    continue
                new_events = batch.events[max(0, self._state.received(stream) + 1 - batch.first_sequence) :]
                # Do not count the empty placeholders of collapsed batches.
                self._budget.charge(category, len(new_events) - new_events.count(b""), sum(map(len, new_events)))
            accepted_batches.append((stream, batch))
        return accepted_batches

    def build_credit_frame(self, size_bytes: int, now_ms: int) -> sync_pb2.Frame:
        """Builds a frame that returns `size_bytes` bytes of credit and lists the active throttles."""
        throttles = self._budget.throttles(now_ms) if self._budget is not None else []
        self._announced_categories = {throttle.data for throttle in throttles}
        return sync_pb2.Frame(
            credit=sync_pb2.Credit(
                bytes=size_bytes,
                waits=[
                    sync_pb2.Wait(
                        data=f"LIMITED_DATA_{throttle.data.name}",
                        remaining_ms=throttle.until_ms - now_ms,
                        reason=throttle.reason,
                    )
                    for throttle in throttles
                ],
            )
        )

    def throttle_updates(self, now_ms: int) -> list[sync_pb2.Frame]:
        """Returns a frame to notify the child if the throttled categories have changed."""
        if self._budget is None:
            return []
        throttled_categories = {throttle.data for throttle in self._budget.throttles(now_ms)}
        return [self.build_credit_frame(0, now_ms)] if throttled_categories != self._announced_categories else []


def parse_throttles(credit: sync_pb2.Credit, now_ms: int) -> tuple[ChildThrottle, ...]:
    """Returns the throttles in a parent's credit frame, skipping categories that this release does not know."""
    return tuple(
        ChildThrottle(DataCategory(throttle.data), now_ms + throttle.remaining_ms, throttle.reason)
        for throttle in credit.waits
        if throttle.data in _KNOWN_CATEGORIES
    )


def throttled_lanes(throttles: Iterable[ChildThrottle]) -> frozenset[Lane]:
    """Returns the lanes that the throttles pause."""
    return frozenset(lane for throttle in throttles for lane in LANES_BY_CATEGORY[throttle.data])
