"""Rate limits on the data that a child domain sends to its parent.

The parent declares the limits in its own domain (`DomainSpec.child_limits`), where the child cannot write. Each limit
is a leaky bucket that drains at a constant rate of one full limit per day. A child can therefore burst to catch up
after an outage. A child that sends too much is throttled to its limit, rather than blocked for the rest of the day.

Control and audit events have the same limits as state and telemetry events, but use separate buckets. A flood of
reports therefore cannot delay a command result, and a flood of commands is still limited.
"""

import enum
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from federation.events.aspects import DOMAIN_SPEC
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane
from federation.state.state import FederationState
from souverix.v1 import child_limit_pb2
from souverix.v1.domain_pb2 import DomainSpec

DAY_MS = 86_400_000

#: Throttled data resumes when this fraction of its limit is free. From a full bucket that takes an hour, which keeps
#: the child's status reasonably fresh and allows more than a few events per burst.
RESUME_FRACTION = 1 / 24


class DataCategory(enum.IntEnum):
    """A category of data with its own rate limit. The values match `LimitedData` in the protocol."""

    RECORDS = 1
    REPORTS = 2
    BLOBS = 3


LANES_BY_CATEGORY: Final[Mapping[DataCategory, frozenset[Lane]]] = {
    DataCategory.RECORDS: frozenset({Lane.CONTROL, Lane.AUDIT}),
    DataCategory.REPORTS: frozenset({Lane.STATE, Lane.TELEMETRY}),
    DataCategory.BLOBS: frozenset(),
}
CATEGORY_BY_LANE: Final = {lane: data for data, lanes in LANES_BY_CATEGORY.items() for lane in lanes}

_DESCRIPTIONS: Final = {
    DataCategory.RECORDS: "control and audit",
    DataCategory.REPORTS: "state and telemetry",
    DataCategory.BLOBS: "blobs",
}


class LimitMeasure(NamedTuple):
    """The quantity that a limit applies to: the bytes or the events of one data category."""

    data: DataCategory
    in_bytes: bool


class LimitUsage(NamedTuple):
    """The current usage of one limit. Data that was already in flight can push it above the limit."""

    measure: LimitMeasure
    used: float
    limit: int


class ChildThrottle(NamedTuple):
    """A data category that is paused because it has reached its limit."""

    data: DataCategory
    #: The monotonic time at which sending may resume.
    until_ms: int
    reason: str


def read_child_limit(state: FederationState, parent: str, child: str) -> child_limit_pb2.ChildLimit:
    """Returns the limits that the domain `parent` sets for `child`, or an empty message if there are none."""
    spec = state.winner(Key(parent, f"domains/{parent}", DOMAIN_SPEC))
    limits_by_domain = _index_limits(spec) if spec is not None else {}
    return limits_by_domain.get(child) or limits_by_domain.get("") or child_limit_pb2.ChildLimit()


@lru_cache(maxsize=8)
def _index_limits(spec: Write[DomainSpec]) -> Mapping[str, child_limit_pb2.ChildLimit]:
    return {limit.domain: limit for limit in spec.body().child_limits}


class ChildBudget:
    """The rate limiter for one child, shared by all its sessions. `now_ms` is monotonic time.

    `limit` returns the configured limits, which may change at any time. `used` is the usage carried over from a
    previous process.
    """

    def __init__(
        self, limit: Callable[[], child_limit_pb2.ChildLimit], used: Mapping[LimitMeasure, float], now_ms: int
    ) -> None:
        self._limit = limit
        self._used = dict(used)
        self._last_drain_ms = now_ms
        self._throttled_categories: set[DataCategory] = set()

    def charge(self, data: DataCategory, events: int, size_bytes: int) -> None:
        """Charges received data against the limits."""
        for in_bytes, amount in ((False, events), (True, size_bytes)):
            measure = LimitMeasure(data, in_bytes)
            self._used[measure] = self._used.get(measure, 0.0) + amount

    def usage(self, now_ms: int) -> list[LimitUsage]:
        """Drains the buckets up to `now_ms`, and returns the usage of each limit."""
        elapsed_ms = max(0, now_ms - self._last_drain_ms)
        self._last_drain_ms = now_ms
        usages = []
        for measure, limit in self._limits().items():
            used = max(0.0, self._used.get(measure, 0.0) - limit * elapsed_ms / DAY_MS)
            usages.append(LimitUsage(measure, used, limit))
        self._used = {usage.measure: usage.used for usage in usages}
        return usages

    def throttles(self, now_ms: int) -> list[ChildThrottle]:
        """Returns the data categories that the child must currently stop sending."""
        throttles: dict[DataCategory, ChildThrottle] = {}
        for (category, in_bytes), used, limit in self.usage(now_ms):
            excess = used - limit * (1 - RESUME_FRACTION)
            if used >= limit or (category in self._throttled_categories and excess > 0):
                until_ms = now_ms + int(excess / limit * DAY_MS) + 1
                if category not in throttles or until_ms > throttles[category].until_ms:
                    unit = "bytes" if in_bytes else "events"
                    reason = f"daily limit of {limit} {unit} reached for {_DESCRIPTIONS[category]}"
                    throttles[category] = ChildThrottle(category, until_ms, reason)
        self._throttled_categories = set(throttles)
        return list(throttles.values())

    def _limits(self) -> dict[LimitMeasure, int]:
        limit = self._limit()
        if not limit.ByteSize():
            return {}
        limits = {LimitMeasure(DataCategory.BLOBS, in_bytes=True): limit.blob_bytes_per_day}
        for category in (DataCategory.RECORDS, DataCategory.REPORTS):
            limits[LimitMeasure(category, in_bytes=False)] = limit.events_per_day
            limits[LimitMeasure(category, in_bytes=True)] = limit.event_bytes_per_day
        return {measure: maximum for measure, maximum in limits.items() if maximum}
