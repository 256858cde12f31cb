"""Computes sync debt: the events that a peer has not acknowledged, and the estimated time to send them."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from federation.events.codec import BACKLOG_KINDS
from federation.events.identifiers import StreamId
from federation.sync.link_scope import LinkScope


@dataclass(frozen=True, slots=True)
class SyncDebt:
    """The replication lag of a peer: time, events by kind, and an estimated duration if a rate was measured."""

    behind_ms: int
    events: int
    by_kind: Mapping[str, int]
    rate_events_per_s: float
    #: None if the peer is in sync or no rate was measured.
    estimated_duration_ms: int | None


#: Weight of the newest sample in the moving average. It smooths bursts and adapts within about ten samples.
RATE_SMOOTHING = 0.2


class RateMeter:
    """An exponential moving average of the rate at which a peer acknowledges events."""

    def __init__(self) -> None:
        self._last_ms: int | None = None
        self.rate_events_per_s = 0.0

    def add(self, events: int, now_ms: int) -> None:
        """Records that the peer acknowledged `events` more events at `now_ms`."""
        if self._last_ms is not None and now_ms > self._last_ms and events > 0:
            sample = events * 1000 / (now_ms - self._last_ms)
            if self.rate_events_per_s == 0.0:
                self.rate_events_per_s = sample
            else:
                self.rate_events_per_s += RATE_SMOOTHING * (sample - self.rate_events_per_s)
        self._last_ms = now_ms


def sync_debt(oldest_ms: int | None, by_kind: Mapping[str, int], rate_events_per_s: float, now_ms: int) -> SyncDebt:
    """Builds a `SyncDebt` from a peer's unacknowledged event counts.

    `oldest_ms` is the commit time of the oldest unacknowledged event, or None if the peer is in sync.
    """
    event_count = sum(by_kind.values())
    if oldest_ms is None or event_count == 0:
        return SyncDebt(0, 0, dict.fromkeys(BACKLOG_KINDS, 0), rate_events_per_s, None)
    duration_ms = int(event_count * 1000 / rate_events_per_s) if rate_events_per_s > 0 else None
    return SyncDebt(max(0, now_ms - oldest_ms), event_count, dict(by_kind), rate_events_per_s, duration_ms)


def compute_sync_debt(
    scope: LinkScope,
    acked_sequences: Mapping[StreamId, int],
    is_sent: Callable[[StreamId], bool],
    rate_events_per_s: float,
    now_ms: int,
) -> SyncDebt:
    """Computes a peer's sync debt from its acknowledged positions.

    Args:
        scope: The link to the peer. Streams of other branches of the domain tree are not examined.
        acked_sequences: The last sequence number that the peer has acknowledged in each stream.
        is_sent: Returns whether a stream is replicated to the peer.
        rate_events_per_s: The measured acknowledgement rate, or 0 if unknown.
    """
    oldest_ms: int | None = None
    by_kind = dict.fromkeys(BACKLOG_KINDS, 0)
    streams = scope.state.streams
    for stream in scope.state.stream_directory.list_streams(scope.get_branch()):
        stream_state, acked_sequence = streams[stream], acked_sequences.get(stream, 0)
        if acked_sequence >= stream_state.received or not is_sent(stream):
            continue
        for kind, count in stream_state.index.counts_after(acked_sequence).items():
            by_kind[kind] += count
        time_ms = stream_state.index.commit_time_ms(acked_sequence + 1)
        if time_ms is not None and (oldest_ms is None or time_ms < oldest_ms):
            oldest_ms = time_ms
    return sync_debt(oldest_ms, by_kind, rate_events_per_s, now_ms)
