"""The sync strategy in force: when a controller has a session with its parent."""

from __future__ import annotations

from dataclasses import dataclass

from controller.fleet.connectivity.schedule import MAX_INTERVAL_S
from controller.replica.replica import Replica
from souverix.internal.v1 import sync_pb2
from souverix.v1 import authority_pb2

#: Interval in seconds of periodic sessions, unless the strategy sets another one (15 minutes).
DEFAULT_FREQUENCY_S = 900.0

_MODES = {
    "continuous": authority_pb2.SYNC_MODE_CONTINUOUS,
    "periodic": authority_pb2.SYNC_MODE_PERIODIC,
    "opportunistic": authority_pb2.SYNC_MODE_OPPORTUNISTIC,
    "manual": authority_pb2.SYNC_MODE_MANUAL,
}


@dataclass(frozen=True, slots=True)
class Strategy:
    """When sessions with the parent are open."""

    mode: int
    frequency_s: float
    batch_events: int

    @property
    def keep_open(self) -> bool:
        """Whether a session stays open when both sides are in sync."""
        return self.mode not in (authority_pb2.SYNC_MODE_PERIODIC, authority_pb2.SYNC_MODE_MANUAL)

    @property
    def interval_s(self) -> float:
        """Seconds between the end of a session and the next one; 0 if there is no schedule."""
        return self.frequency_s if self.mode == authority_pb2.SYNC_MODE_PERIODIC else 0.0


def strategy_of(replica: Replica) -> Strategy:
    """Returns the strategy in force: that of the replica's configuration, or else of its domain's authority record."""
    section = replica.config.sync
    if section is not None:
        frequency_s = section.frequency_s or DEFAULT_FREQUENCY_S
        return Strategy(_MODES[section.mode], frequency_s, section.batch_size)
    return _declared(replica, replica.config.controller.domain)


def interval_of_child_s(replica: Replica, hello: sync_pb2.Hello) -> float:
    """Returns the seconds between two sessions of the child that sent a hello; 0 if it has no schedule."""
    if hello.HasField("sync_interval_ms"):
        return min(hello.sync_interval_ms / 1000, MAX_INTERVAL_S)
    return _declared(replica, hello.domain).interval_s


def _declared(replica: Replica, domain: str) -> Strategy:
    record = replica.state.authority.records.get(domain)
    if record is None or not record.sync.mode:
        return Strategy(authority_pb2.SYNC_MODE_CONTINUOUS, DEFAULT_FREQUENCY_S, 0)
    frequency_s = record.sync.frequency.ToTimedelta().total_seconds()
    return Strategy(record.sync.mode, frequency_s or DEFAULT_FREQUENCY_S, record.sync.batch_size)
