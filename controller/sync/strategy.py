"""Resolves the effective sync strategy, which determines when a controller connects to its parent."""

from dataclasses import dataclass

from controller.fleet.connectivity.schedule import (
    DEFAULT_FREQUENCY_S,
    DEFAULT_MANUAL_FREQUENCY_S,
    MAX_INTERVAL_S,
    OVERDUE_INTERVALS,
    grace_s,
)
from controller.replica.replica import Replica
from souverix.internal.v1 import sync_pb2
from souverix.v1 import authority_pb2

_MODES = {
    "continuous": authority_pb2.SYNC_MODE_CONTINUOUS,
    "periodic": authority_pb2.SYNC_MODE_PERIODIC,
    "opportunistic": authority_pb2.SYNC_MODE_OPPORTUNISTIC,
    "manual": authority_pb2.SYNC_MODE_MANUAL,
}


@dataclass(frozen=True, slots=True)
class EffectiveSyncStrategy:
    """The mode, frequency and batch size for syncing with the parent."""

    mode: int
    #: 0 selects the default.
    configured_frequency_s: float
    batch_events: int

    @property
    def frequency_s(self) -> float:
        """The sync frequency in seconds, with the default applied."""
        return self.configured_frequency_s or DEFAULT_FREQUENCY_S

    @property
    def planned_absence_s(self) -> float:
        """How long the controller can go without a sync before autonomy restrictions apply, in seconds."""
        match self.mode:
            case authority_pb2.SYNC_MODE_PERIODIC:
                return self.frequency_s + grace_s(self.frequency_s)
            case authority_pb2.SYNC_MODE_OPPORTUNISTIC:
                return OVERDUE_INTERVALS * self.frequency_s
            case authority_pb2.SYNC_MODE_MANUAL:
                return OVERDUE_INTERVALS * (self.configured_frequency_s or DEFAULT_MANUAL_FREQUENCY_S)
        return 0.0

    @property
    def keep_open(self) -> bool:
        """Whether a session stays open when both sides are in sync."""
        return self.mode not in (authority_pb2.SYNC_MODE_PERIODIC, authority_pb2.SYNC_MODE_MANUAL)

    @property
    def interval_s(self) -> float:
        """Seconds between the end of a session and the next one; 0 if there is no schedule."""
        return self.frequency_s if self.mode == authority_pb2.SYNC_MODE_PERIODIC else 0.0


def get_effective_sync_strategy(replica: Replica) -> EffectiveSyncStrategy:
    """Returns the effective sync strategy.

    A strategy set through the API takes precedence, followed by the `[sync]` configuration section, and then the
    initial strategy in the domain's authority record. If `parent.first_sync` is "manual", the mode is manual until
    that record has arrived.
    """
    section, parent, domain = replica.config.sync, replica.config.parent, replica.config.controller.domain
    record = replica.state.authority.records.get(domain)
    # A record without a controller predates the join, so it may not have the sync mode yet.
    if parent is not None and parent.first_sync == "manual" and (record is None or not record.controller):
        return EffectiveSyncStrategy(authority_pb2.SYNC_MODE_MANUAL, 0.0, 0)
    if section is None or (record is not None and record.sync.overrides_settings):
        return _strategy_from_record(replica, domain)
    return EffectiveSyncStrategy(_MODES[section.mode], section.frequency_s, section.batch_size)


def get_child_sync_interval_s(hello: sync_pb2.Hello) -> float:
    """Returns the sync interval that a child announced in `hello`, in seconds, or 0 if it has no schedule."""
    return min(hello.sync_interval_ms / 1000, MAX_INTERVAL_S)


def _strategy_from_record(replica: Replica, domain: str) -> EffectiveSyncStrategy:
    record = replica.state.authority.records.get(domain)
    if record is None or not record.sync.mode:
        return EffectiveSyncStrategy(authority_pb2.SYNC_MODE_CONTINUOUS, 0.0, 0)
    frequency_s = record.sync.frequency.ToTimedelta().total_seconds()
    return EffectiveSyncStrategy(record.sync.mode, frequency_s, record.sync.batch_size)
