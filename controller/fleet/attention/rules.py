"""The configurable weights and thresholds of the attention queue."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from souverix.v1 import attention_pb2

#: Maps each `AttentionKind` value to its user-facing name, such as "node-drift".
KIND_NAMES: Final[Mapping[int, str]] = {
    number: name.removeprefix("ATTENTION_KIND_").lower().replace("_", "-")
    for name, number in attention_pb2.AttentionKind.items()
    if number
}

#: Low-battery threshold. Agents report in 5% steps, so the item appears while at least 10% remains.
LOW_BATTERY_PCT: Final = 15


class Severity(enum.IntEnum):
    """The severity of an attention item. Values match `AttentionSeverity` in the API."""

    LOW = 1
    MEDIUM = 2
    HIGH = 3
    CRITICAL = 4


#: The same factors as for drift: one high-severity item outranks two medium-severity items.
SEVERITY_FACTORS: Final[Mapping[Severity, float]] = {
    Severity.LOW: 1.0, Severity.MEDIUM: 2.0, Severity.HIGH: 5.0, Severity.CRITICAL: 10.0,
}  # fmt: skip

#: An unhandled item doubles in weight after four hours, or half a shift.
AGE_DOUBLES_AFTER_S = 4 * 3600.0

#: Maximum age multiplier, so that an old item never outranks a new item with over three times its base weight.
AGE_CAP = 3.0


@dataclass(frozen=True, slots=True)
class AttentionLimits:
    """The thresholds that raise attention items. Keep the `AttentionKind` comments in the API in sync with them."""

    #: How long a node may stay RETURNING or REPLAYING. A busy node replays a minute of backlog in seconds.
    reconnect_stuck_after_s: float = 900.0
    #: How long an update may take.
    update_stuck_after_s: float = 2 * 3600.0
    #: How long decommissioning may take. A week leaves operators time to work through the checklist.
    decommission_stuck_after_s: float = 7 * 86_400.0
    #: Warning period before a waiver expires, so that an operator can fix the drift or extend the waiver.
    waiver_notice_s: float = 86_400.0
    #: Warning period before a certificate expires. A month leaves time for manual renewal. The period is capped at one
    #: sixth of the certificate's lifetime.
    certificate_notice_s: float = 30 * 86_400.0
    #: A link is flapping after this many state changes within `flap_window_s`. The default is three disconnects and
    #: reconnects in half an hour.
    flaps: int = 6
    #: See `flaps`.
    flap_window_s: float = 1800.0
    #: Maximum number of reports queued on a connected node: about three days at one report every five minutes.
    node_backlog: int = 1000
    #: How far a node's clock may run ahead of its controller's clock.
    node_clock_ahead_s: float = 120.0
    #: How old a report's timestamp may be. Tolerates a very long outage, but catches a node clock that was reset to
    #: 1970.
    node_clock_behind_s: float = 366 * 86_400.0
    #: Maximum number of events that a connected controller has not acknowledged. A sync session normally replays fewer.
    controller_backlog: int = 10_000
    #: Maximum age of the oldest unacknowledged event.
    controller_behind_s: float = 900.0
    #: Maximum clock skew between controllers. A remote timestamp never advances the local clock by more than this.
    controller_clock_skew_s: float = 0.5
    #: How long an event stream may be blocked. A missing grant normally arrives within seconds of a sync session
    #: starting.
    stream_waits_after_s: float = 600.0
    #: How long a planned authority transfer may take. A transfer needs two sync sessions.
    transfer_pending_after_s: float = 600.0
    #: How long unsuccessful commands and late writes stay in the queue. Nothing else clears these items.
    outcome_shown_for_s: float = 86_400.0


@dataclass(frozen=True, slots=True)
class AttentionWeights:
    """The weights used to rank attention items."""

    #: Weight overrides by kind name. Unlisted kinds use their default weight.
    kinds: Mapping[str, float] = field(default_factory=dict)
    severities: Mapping[Severity, float] = field(default_factory=lambda: SEVERITY_FACTORS)
    #: Weights by domain. Subdomains inherit the weight unless they have their own.
    domains: Mapping[str, float] = field(default_factory=dict)
    age_doubles_after_s: float = AGE_DOUBLES_AFTER_S
    age_cap: float = AGE_CAP
