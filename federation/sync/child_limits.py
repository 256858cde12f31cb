"""How much a child domain may send to its parent.

The parent declares the limits in its own domain (`DomainSpec.child_limits`), which the child cannot write. Each limit
is a leaky bucket: what arrives fills it, and it empties evenly, by the whole limit in a day. So a child may catch up
after an outage, and one that sends too much is slowed down to its limit, but never silent for the rest of the day.

Control and audit events have the same limits as state and telemetry events, but for themselves. So no flood of reports
holds back a command's result, and a flood of commands is limited, too.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key, Lane
from federation.state.state import FederationState
from souverix.v1 import child_limit_pb2

DAY_MS = 86_400_000

#: What waits continues when this share of its limit is free again. At the limit, that takes an hour: short enough for
#: those who watch the child, and long enough to send more than a few events at once.
FREE_SHARE = 1 / 24


class Limited(enum.IntEnum):
    """Data that is limited separately. Numbers are those of the protocol (`LimitedData`)."""

    RECORDS = 1
    REPORTS = 2
    BLOBS = 3


LANES: Final[Mapping[Limited, frozenset[Lane]]] = {
    Limited.RECORDS: frozenset({Lane.CONTROL, Lane.AUDIT}),
    Limited.REPORTS: frozenset({Lane.STATE, Lane.TELEMETRY}),
    Limited.BLOBS: frozenset(),
}
DATA_OF: Final = {lane: data for data, lanes in LANES.items() for lane in lanes}

_DESCRIPTIONS: Final = {
    Limited.RECORDS: "control and audit",
    Limited.REPORTS: "state and telemetry",
    Limited.BLOBS: "blobs",
}


class Measure(NamedTuple):
    """What one limit counts."""

    data: Limited
    in_bytes: bool


class Use(NamedTuple):
    """How much of one limit is used. It can be more than the limit, by what was on its way."""

    measure: Measure
    used: float
    limit: int


class Wait(NamedTuple):
    """Data that waits, because a limit is used up."""

    data: Limited
    #: When it continues, in monotonic time.
    until_ms: int
    reason: str


def limit_of(state: FederationState, parent: str, child: str) -> child_limit_pb2.ChildLimit:
    """Returns the limit that the domain `parent` declares for its child. It is empty if there is none."""
    spec = state.winner(Key(parent, f"domains/{parent}", DOMAIN_SPEC))
    declared = {each.domain: each for each in spec.body().child_limits} if spec is not None else {}
    return declared.get(child) or declared.get("") or child_limit_pb2.ChildLimit()


class ChildBudget:
    """What one child may still send. All its sessions share it. `now_ms` is monotonic time.

    `limit` returns the declared limit, which may change at any time. `used` is what an earlier process counted.
    """

    def __init__(
        self,
        limit: Callable[[], child_limit_pb2.ChildLimit],
        used: Mapping[Measure, float],
        now_ms: int,
    ) -> None:
        self._limit = limit
        self._used = dict(used)
        self._emptied_ms = now_ms
        self._waiting: set[Limited] = set()

    def take(self, data: Limited, events: int, size_bytes: int) -> None:
        """Counts what has arrived."""
        for in_bytes, amount in ((False, events), (True, size_bytes)):
            measure = Measure(data, in_bytes)
            self._used[measure] = self._used.get(measure, 0.0) + amount

    def uses(self, now_ms: int) -> list[Use]:
        """Returns how much of each limit is used."""
        elapsed_ms = max(0, now_ms - self._emptied_ms)
        self._emptied_ms = now_ms
        uses = []
        for measure, limit in self._limits().items():
            used = max(0.0, self._used.get(measure, 0.0) - limit * elapsed_ms / DAY_MS)
            uses.append(Use(measure, used, limit))
        self._used = {use.measure: use.used for use in uses}
        return uses

    def waits(self, now_ms: int) -> list[Wait]:
        """Returns what the child must keep for now."""
        waits: dict[Limited, Wait] = {}
        for (data, in_bytes), used, limit in self.uses(now_ms):
            excess = used - limit * (1 - FREE_SHARE)
            if used >= limit or (data in self._waiting and excess > 0):
                until_ms = now_ms + int(excess / limit * DAY_MS) + 1
                if data not in waits or until_ms > waits[data].until_ms:
                    unit = "bytes" if in_bytes else "events"
                    reason = (
                        f"the limit of {limit} {unit} a day for {_DESCRIPTIONS[data]} is used up"
                    )
                    waits[data] = Wait(data, until_ms, reason)
        self._waiting = set(waits)
        return list(waits.values())

    def _limits(self) -> dict[Measure, int]:
        limit = self._limit()
        limits = {Measure(Limited.BLOBS, in_bytes=True): limit.blob_bytes_per_day}
        for data in (Limited.RECORDS, Limited.REPORTS):
            limits[Measure(data, in_bytes=False)] = limit.events_per_day
            limits[Measure(data, in_bytes=True)] = limit.event_bytes_per_day
        return {measure: maximum for measure, maximum in limits.items() if maximum}
