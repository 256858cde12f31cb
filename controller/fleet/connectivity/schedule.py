"""When a controller or node that connects at intervals is expected, and when it is overdue."""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import connectivity_pb2

#: Longest interval that a peer or node can announce, in seconds. Commands do not live longer.
MAX_INTERVAL_S = 30 * 86_400.0

#: Interval in seconds of periodic sessions, unless the strategy sets another one (15 minutes).
DEFAULT_FREQUENCY_S = 900.0

#: A link that is up only at times, and has announced no sync, is missed after this many intervals.
OVERDUE_INTERVALS = 2.0

#: Latest time of a schedule: the year 9000. Times that follow from it are still valid timestamps.
LATEST_MS = 221_845_392_000_000

#: Seconds in which a far link is set up, with a failed attempt before it.
CONNECT_S = 120.0

#: Seconds by which any connection may be late, however short the interval is.
MIN_GRACE_S = 10.0

#: Share of a long interval by which a connection may be late. Timers drift, and machines restart.
LATE_SHARE = 0.1


def grace_s(interval_s: float) -> float:
    """Returns the seconds by which a connection may be late. After that, the absence counts like a lost link."""
    return max(MIN_GRACE_S, min(interval_s, CONNECT_S), LATE_SHARE * interval_s)


class Schedule(NamedTuple):
    """The connections of a controller or node. Times are in milliseconds since the epoch."""

    last_ms: int
    next_ms: int
    interval_ms: int

    @classmethod
    def recorded(cls, last: Timestamp, next_: Timestamp, interval: Duration) -> Schedule:
        """Returns the schedule in a record. Any controller below may have written it, so its values are limited."""
        last_ms, next_ms = (min(each.ToMilliseconds(), LATEST_MS) for each in (last, next_))
        interval_ms = max(0, min(interval.ToMilliseconds(), int(MAX_INTERVAL_S * 1000)))
        return cls(last_ms, next_ms, interval_ms)

    def first_after(self, time_ms: int) -> int:
        """Returns the first connection at or after a time, of the last one and those to come."""
        if time_ms <= self.last_ms:
            return self.last_ms
        missed = max(0, -((self.next_ms - time_ms) // max(1, self.interval_ms)))
        return self.next_ms + missed * self.interval_ms


def schedule_of_node(link: connectivity_pb2.LinkState) -> Schedule | None:
    """Returns the schedule of a node that is between two visits, and on time; None for any other node."""
    if link.mode != connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED or not link.HasField(
        "return_time"
    ):
        return None
    return Schedule.recorded(link.last_seen_time, link.return_time, link.sync_interval)


def is_visit(link: connectivity_pb2.LinkState) -> bool:
    """Tells whether a record is about a visit of a node, and no change of its mode."""
    return link.mode == link.previous_mode == connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED


def visit_within_ms(link: connectivity_pb2.LinkState | None) -> int:
    """Returns the milliseconds within which a node that is not overdue visits; 0 if it stays connected."""
    interval_s = link.sync_interval.ToMilliseconds() / 1000 if link is not None else 0.0
    return int((interval_s + grace_s(interval_s)) * 1000) if interval_s else 0
