"""The part of the attention queue that can be configured: weights and limits, with the reasons for the defaults."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from souverix.v1 import attention_pb2

#: The kinds as users write them, such as "node-drift", by their number in the protocol.
KIND_NAMES: Final[Mapping[int, str]] = {
    number: name.removeprefix("ATTENTION_KIND_").lower().replace("_", "-")
    for name, number in attention_pb2.AttentionKind.items()
    if number
}


class Severity(enum.IntEnum):
    """How serious an item is. Numbers are those of the protocol (`AttentionSeverity`)."""

    LOW = 1
    MEDIUM = 2
    HIGH = 3
    CRITICAL = 4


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
    """The limits above which something becomes an item. The comments of `AttentionKind` in the API quote them."""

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
    flaps: int = 6
    #: See `flaps`.
    flap_window_s: float = 1800.0
    #: Reports that wait at a connected node: three days, with one report every five minutes.
    node_backlog: int = 1000
    #: How far a node's clock may be ahead of its controller's. A slow report does not explain more.
    node_clock_ahead_s: float = 120.0
    #: How old a report may be by the node's clock. Allows for the longest outage, but not for a clock that started at
    #: 1970.
    node_clock_behind_s: float = 366 * 86_400.0
    #: Events that a connected controller has not acknowledged. This is more than a session normally replays.
    controller_backlog: int = 10_000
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
    """The weights of items."""

    #: By name of the kind. Other kinds have their default weight.
    kinds: Mapping[str, float] = field(default_factory=dict)
    severities: Mapping[Severity, float] = field(default_factory=lambda: SEVERITY_FACTORS)
    #: Weights of domains. They also apply to the domains below, unless these have their own.
    domains: Mapping[str, float] = field(default_factory=dict)
    age_doubles_after_s: float = AGE_DOUBLES_AFTER_S
    age_cap: float = AGE_CAP
