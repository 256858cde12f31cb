"""Computes when the next scheduled connection of a controller or node is due, and when it becomes overdue."""

from typing import NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import connectivity_pb2

#: Maximum connection interval that a peer or node can announce. Equal to the maximum command TTL.
MAX_INTERVAL_S = 30 * 86_400.0

#: Default interval between periodic sync sessions (15 minutes). The sync strategy can override it.
DEFAULT_FREQUENCY_S = 900.0

#: An intermittent link that has not announced its next sync is overdue after this many intervals.
OVERDUE_INTERVALS = 2.0

#: The assumed interval between bundles if a manual link has no sync frequency (one week).
DEFAULT_MANUAL_FREQUENCY_S = 7 * 86_400.0

#: Schedule times are clamped to the year 9000, so that derived times are still valid timestamps.
LATEST_MS = 221_845_392_000_000

#: Time allowed for establishing a high-latency link, including one failed attempt.
CONNECT_S = 120.0

#: Minimum grace period for a late connection, regardless of the interval.
MIN_GRACE_S = 10.0

#: Grace period as a fraction of a long interval. Allows for timer drift and reboots.
GRACE_FRACTION = 0.1


def grace_s(interval_s: float) -> float:
    """Returns how many seconds late a scheduled connection may be before the link is considered lost."""
    return max(MIN_GRACE_S, min(interval_s, CONNECT_S), GRACE_FRACTION * interval_s)


class Schedule(NamedTuple):
    """The connection schedule of a controller or node. Times are in milliseconds since the epoch."""

    last_ms: int
    next_ms: int
    interval_ms: int

    @classmethod
    def from_record(cls, last_time: Timestamp, next_time: Timestamp, interval: Duration) -> Schedule:
        """Builds a schedule from a record. Values are clamped, because any downstream controller may have
        written them.
        """
        last_ms, next_ms = (min(timestamp.ToMilliseconds(), LATEST_MS) for timestamp in (last_time, next_time))
        interval_ms = max(0, min(interval.ToMilliseconds(), int(MAX_INTERVAL_S * 1000)))
        return cls(last_ms, next_ms, interval_ms)

    def first_after(self, time_ms: int) -> int:
        """Returns the time of the first connection at or after `time_ms`, starting from the most recent connection."""
        if time_ms <= self.last_ms:
            return self.last_ms
        interval_count = max(0, -((self.next_ms - time_ms) // max(1, self.interval_ms)))
        return self.next_ms + interval_count * self.interval_ms


def get_node_schedule(link: connectivity_pb2.LinkState) -> Schedule | None:
    """Returns a node's schedule if it is between scheduled connections and not overdue, otherwise None."""
    if link.mode != connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED or not link.HasField("return_time"):
        return None
    return Schedule.from_record(link.last_seen_time, link.return_time, link.sync_interval)


def is_scheduled_connection(link: connectivity_pb2.LinkState) -> bool:
    """Returns whether a link record describes a routine scheduled connection rather than a mode change."""
    return link.mode == link.previous_mode == connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED


def max_connection_gap_ms(link: connectivity_pb2.LinkState | None) -> int:
    """Returns a node's connection interval plus its grace period, or 0 if the node is permanently connected."""
    interval_s = link.sync_interval.ToMilliseconds() / 1000 if link is not None else 0.0
    return int((interval_s + grace_s(interval_s)) * 1000) if interval_s else 0
