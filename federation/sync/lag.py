"""The replication lag of a peer: what it has not acknowledged, and how long sending it will take."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from federation.events.codec import BACKLOG_KINDS
from federation.events.identifiers import StreamId
from federation.rules.streams import StreamState


@dataclass(frozen=True, slots=True)
class SyncDebt:
    """The replication lag of a peer: time, events by kind, and an estimated duration if a rate was measured."""

    behind_ms: int
    events: int
    by_kind: Mapping[str, int]
    rate_events_per_s: float
    #: None if the peer is in sync or no rate was measured.
    estimated_duration_ms: int | None


#: Weight of the newest sample in the measured rate. The rate follows a change within about ten samples and smooths
#: bursts.
RATE_SMOOTHING = 0.2


class RateMeter:
    """The smoothed rate at which a peer acknowledges events, per second. The time is passed in as an argument."""

    def __init__(self) -> None:
        self._last_ms: int | None = None
        self.rate_events_per_s = 0.0

    def add(self, events: int, now_ms: int) -> None:
        """Adds acknowledged events."""
        if self._last_ms is not None and now_ms > self._last_ms and events > 0:
            sample = events * 1000 / (now_ms - self._last_ms)
            if self.rate_events_per_s == 0.0:
                self.rate_events_per_s = sample
            else:
                self.rate_events_per_s += RATE_SMOOTHING * (sample - self.rate_events_per_s)
        self._last_ms = now_ms


def sync_debt(
    oldest_ms: int | None, by_kind: Mapping[str, int], rate_events_per_s: float, now_ms: int
) -> SyncDebt:
    """Returns the lag of a peer.

    `oldest_ms` is the commit time of its oldest unacknowledged event, or None if it is in sync.
    """
    events = sum(by_kind.values())
    if oldest_ms is None or events == 0:
        return SyncDebt(0, 0, dict.fromkeys(BACKLOG_KINDS, 0), rate_events_per_s, None)
    duration = int(events * 1000 / rate_events_per_s) if rate_events_per_s > 0 else None
    return SyncDebt(max(0, now_ms - oldest_ms), events, dict(by_kind), rate_events_per_s, duration)


def debt_of(
    streams: Mapping[StreamId, StreamState],
    acked: Mapping[StreamId, int],
    is_sent: Callable[[StreamId], bool],
    rate_events_per_s: float,
    now_ms: int,
) -> SyncDebt:
    """Returns the lag of a peer, based on the acknowledged positions of the streams sent to it."""
    oldest: int | None = None
    by_kind = dict.fromkeys(BACKLOG_KINDS, 0)
    for stream, stream_state in streams.items():
        done = acked.get(stream, 0)
        if done >= stream_state.received or not is_sent(stream):
            continue
        for kind, count in stream_state.index.counts_after(done).items():
            by_kind[kind] += count
        time_ms = stream_state.index.time_ms_of(done + 1)
        if time_ms is not None and (oldest is None or time_ms < oldest):
            oldest = time_ms
    return sync_debt(oldest, by_kind, rate_events_per_s, now_ms)
