"""Weights and limits of the attention queue, with the reasons for the defaults.

score  = kind x severity x age x nodes x extent x domain
age    = 1 + age / age_doubles_after, at most age_cap
nodes  = 1 + log10(nodes)
extent = 1 + log10(extent)
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, NamedTuple

from controller.fleet.attention.conditions import Kind, Severity
from souverix.settings.declaration import at_least

#: Weights of kinds; 10 is normal. Threats to the control of the fleet come first, then nodes that cannot be trusted,
#: then nodes with faults, and announcements last.
KIND_WEIGHTS: Final[Mapping[Kind, float]] = {
    Kind.AUTHORITY_MISMATCH: 30.0,
    Kind.STREAM_QUARANTINED: 25.0,
    Kind.CONTROLLER_CUT_OFF: 20.0,
    Kind.DISK_FULL: 20.0,
    Kind.BACKUP_OVERDUE: 15.0,
    Kind.LOG_SET_BACK: 20.0,
    Kind.EVENTS_DROPPED: 25.0,
    Kind.NODE_QUARANTINED: 15.0,
    Kind.WIPE_NOT_CONFIRMED: 15.0,
    Kind.NODE_AGENT_REFUSED: 15.0,
    Kind.NODE_REPORTS_DROPPED: 15.0,
    Kind.NODE_CLAIMED_TWICE: 15.0,
    Kind.NAME_CLASH: 15.0,
    Kind.CHILD_REFUSED: 15.0,
    Kind.REVOKED_CALLER: 15.0,
    Kind.CONFLICT_OPEN: 12.0,
    Kind.NODE_UNHEALTHY: 12.0,
    Kind.UPDATE_FAILED: 12.0,
    Kind.ROLLOUT_HELD: 12.0,
    Kind.SUPPLY_CHAIN_VIOLATION: 12.0,
    Kind.ATTESTATION_FAILED: 15.0,
    Kind.ATTESTATION_MISSING: 8.0,
    Kind.COMMAND_UNSUCCESSFUL: 10.0,
    Kind.CONTROLLER_CLOCK_OFF: 10.0,
    Kind.CONTROLLER_SYNC_DEBT: 10.0,
    Kind.CHILD_LIMIT: 10.0,
    Kind.STREAM_WAITING: 10.0,
    # Without a valid certificate, a machine is locked out, and nothing else warns of it.
    Kind.CERTIFICATE_ENDING: 15.0,
    Kind.NODE_DISCONNECTED: 10.0,
    Kind.NODE_DRIFT: 10.0,
    Kind.NODE_RETURN_STUCK: 10.0,
    Kind.UPDATE_STUCK: 10.0,
    Kind.NODE_SYNC_DEBT: 8.0,
    Kind.NODE_AUTONOMOUS: 5.0,
    Kind.NODE_FLAPPING: 8.0,
    Kind.ROOT_SUPERSEDED: 10.0,
    Kind.AUTHORITY_TRANSFER_PENDING: 8.0,
    Kind.MAINTENANCE_OVERDUE: 8.0,
    Kind.ENROLLMENT_PENDING: 8.0,
    Kind.NODE_CLOCK_OFF: 6.0,
    Kind.DECOMMISSION_STUCK: 4.0,
    Kind.WAIVER_EXPIRING: 3.0,
}

#: The same factors as for drift: one severe problem comes before two medium ones.
SEVERITY_FACTORS: Final[Mapping[Severity, float]] = {
    Severity.LOW: 1.0, Severity.MEDIUM: 2.0, Severity.HIGH: 5.0, Severity.CRITICAL: 10.0,
}  # fmt: skip

#: Four hours, half a shift. An item that nobody has handled in that time has twice the weight.
AGE_DOUBLES_AFTER_S = 4 * 3600.0

#: Old items rise, but not above new ones that are more than three times as heavy.
AGE_CAP = 3.0


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits above which something becomes an item."""

    #: How long a node may be RETURNING or REPLAYING. The replay of a minute's backlog of a busy node takes seconds.
    return_stuck_after_s: float = 900.0
    #: How long an update may take.
    update_stuck_after_s: float = 2 * 3600.0
    #: How long a decommissioning may take: a week, because people work through a checklist.
    decommission_stuck_after_s: float = 7 * 86_400.0
    #: How long before its end a waiver is shown, so that somebody can fix the drift or extend the waiver.
    waiver_notice_s: float = 86_400.0
    #: How long before its expiry a certificate is shown: a month, to replace one that is renewed by hand. For shorter
    #: lifetimes, the last sixth.
    certificate_notice_s: float = 30 * 86_400.0
    #: A link is flapping after this many changes within `flap_window_s`: three times down and up in half an hour.
    flaps: Annotated[int, at_least(1)] = 6
    #: See `flaps`.
    flap_window_s: float = 1800.0
    #: Reports that wait at a connected node: three days, with one report every five minutes.
    node_backlog: Annotated[int, at_least(1)] = 1000
    #: How far a node's clock may be ahead of its controller's. A slow report does not explain more.
    node_clock_ahead_s: float = 120.0
    #: How old a report may be by the node's clock. Allows for the longest outage, but not for a clock that started at
    #: 1970.
    node_clock_behind_s: float = 366 * 86_400.0
    #: Events that a connected controller has not acknowledged. This is more than a session normally replays.
    controller_backlog: Annotated[int, at_least(1)] = 10_000
    #: Age of the oldest such event.
    controller_behind_s: float = 900.0
    #: How far a controller's clock may differ. A remote timestamp advances a controller's clock by no more than this.
    controller_clock_off_s: float = 0.5
    #: How long a stream may wait. A missing grant arrives in the control lane, within seconds of a session.
    stream_waits_after_s: float = 600.0
    #: How long a planned transfer may take. It needs two sessions.
    transfer_pending_after_s: float = 600.0
    #: How long unsuccessful commands and late writes are shown, because nothing else ends these items.
    outcome_shown_for_s: float = 86_400.0


@dataclass(frozen=True, slots=True)
class Weights:
    """The weights of items. A kind with weight 0 produces no items."""

    kinds: Mapping[Kind, float] = field(default_factory=lambda: KIND_WEIGHTS)
    severities: Mapping[Severity, float] = field(default_factory=lambda: SEVERITY_FACTORS)
    #: Weights of domains. They also apply to the domains below, unless these have their own.
    domains: Mapping[str, float] = field(default_factory=dict)
    age_doubles_after_s: float = AGE_DOUBLES_AFTER_S
    age_cap: float = AGE_CAP


class Score(NamedTuple):
    """The factors of a score."""

    kind: float
    severity: float
    age: float
    nodes: float
    extent: float
    domain: float

    @property
    def value(self) -> float:
        """The product of the factors."""
        return math.prod(self)


def score_of(
    weights: Weights,
    kind: Kind,
    severity: Severity,
    age_s: float,
    nodes: int,
    extent: float,
    path: Sequence[str],
) -> Score:
    """Returns the score of an item. `path` lists the domains from the root to the item's own."""
    return Score(
        weights.kinds[kind],
        weights.severities[severity],
        min(weights.age_cap, 1.0 + max(0.0, age_s) / weights.age_doubles_after_s),
        1.0 + math.log10(max(1, nodes)),
        1.0 + math.log10(max(1.0, extent)),
        next((weights.domains[d] for d in reversed(path) if d in weights.domains), 1.0),
    )
