"""The node connectivity state machine: modes, the evidence that triggers transitions, and thresholds.

The modes are defined by the requirements. Evidence that has no transition for the current mode is ignored. `table.py`
and `due.py` collect the evidence.
"""

import enum
from dataclasses import dataclass
from typing import Annotated, Final

from souverix.settings.declaration import above_zero, at_least
from souverix.state_machine import Transition, Transitions


class Mode(enum.IntEnum):
    """The connectivity mode of a node. Values match the protobuf enum `ConnectivityMode`."""

    UNKNOWN = 0
    LIVE = 1
    DELAYED = 2
    EDGE_CACHED = 3
    AUTONOMOUS = 4
    DISCONNECTED = 5
    RETURNING = 6
    REPLAYING = 7


class LinkEvidence(enum.Enum):
    """The observations that change the mode of a node."""

    LINKED = "the node connected with little or no backlog"
    LINKED_HIGH_LATENCY = "the node connected over a high-latency link with little or no backlog"
    LINKED_WITH_BACKLOG = "the node connected with a backlog"
    BACKLOG_ARRIVES = "the first report of the backlog has arrived"
    BACKLOG_REPLAYED = "the backlog has been applied"
    BACKLOG_REPLAYED_HIGH_LATENCY = "the backlog has been applied, and the link has high latency"
    ROUND_TRIP_LONG = "latency has stayed above the upper threshold"
    ROUND_TRIP_SHORT = "latency has stayed below the lower threshold"
    LINKED_ON_SCHEDULE = "the node connected and announced a connection interval"
    CONNECTION_PROLONGED = "a scheduled connection has stayed open longer than usual"
    CONNECTION_FINISHED = "a scheduled connection has closed"
    CONNECTION_OVERDUE = "the node missed its scheduled connection"
    LOST = "the node did not reconnect within the timeout"
    SILENT_TOO_LONG = "the node has been silent for too long to be considered autonomous"
    STOPPED = "the agent announced that it is shutting down"


#: Reason code recorded when a scheduled connection closes with no work pending.
VISIT_COMPLETE = "scheduled_connection_complete"


_LOST = Transition(
    Mode.AUTONOMOUS,
    "a disconnected node keeps running on its cached policies and buffers its reports",
    reason="connection_lost",
)
_STOPPED = Transition(Mode.DISCONNECTED, "a stopped agent cannot operate autonomously", reason="agent_stopped")
_RECONNECTED = Transition(
    Mode.RETURNING, "the backlog must be replayed before the node is live again", reason="connection_detected"
)
_REPLAYED = Transition(Mode.LIVE, "all buffered reports have been received and applied", reason="replay_completed")
_HIGH_LATENCY = Transition(Mode.DELAYED, "the node is connected, but latency is high", reason="latency_high")

TRANSITIONS: Final[Transitions[Mode, LinkEvidence]] = {
    (Mode.UNKNOWN, LinkEvidence.LINKED): Transition(
        Mode.LIVE, "the node connected for the first time", reason="first_contact"
    ),
    (Mode.UNKNOWN, LinkEvidence.LINKED_WITH_BACKLOG): _RECONNECTED,
    (Mode.LIVE, LinkEvidence.ROUND_TRIP_LONG): _HIGH_LATENCY,
    **{
        (mode, LinkEvidence.LINKED_HIGH_LATENCY): _HIGH_LATENCY
        for mode in (Mode.UNKNOWN, Mode.EDGE_CACHED, Mode.AUTONOMOUS, Mode.DISCONNECTED)
    },
    **{(mode, LinkEvidence.BACKLOG_REPLAYED_HIGH_LATENCY): _HIGH_LATENCY for mode in (Mode.RETURNING, Mode.REPLAYING)},
    (Mode.DELAYED, LinkEvidence.ROUND_TRIP_SHORT): Transition(
        Mode.LIVE, "latency is back to normal", reason="latency_normal"
    ),
    (Mode.EDGE_CACHED, LinkEvidence.LINKED): Transition(
        Mode.LIVE, "the node switched from scheduled connections to a permanent connection", reason="link_steady"
    ),
    (Mode.EDGE_CACHED, LinkEvidence.CONNECTION_PROLONGED): Transition(
        Mode.EDGE_CACHED,
        "upstream controllers learn that the node is currently connected",
        reason="scheduled_connection_extended",
    ),
    (Mode.EDGE_CACHED, LinkEvidence.CONNECTION_FINISHED): Transition(
        Mode.EDGE_CACHED, "upstream controllers learn when the next connection is due", reason=VISIT_COMPLETE
    ),
    (Mode.EDGE_CACHED, LinkEvidence.CONNECTION_OVERDUE): Transition(
        Mode.AUTONOMOUS, "the connection interval and its grace period have elapsed", reason="contact_overdue"
    ),
    (Mode.AUTONOMOUS, LinkEvidence.LINKED): Transition(
        Mode.LIVE, "the node reconnected with no backlog to replay", reason="connection_detected"
    ),
    (Mode.AUTONOMOUS, LinkEvidence.SILENT_TOO_LONG): Transition(
        Mode.DISCONNECTED, "the node can no longer be assumed to be running", reason="silent_too_long"
    ),
    (Mode.DISCONNECTED, LinkEvidence.LINKED): Transition(
        Mode.LIVE, "the node reconnected with no backlog to replay", reason="connection_detected"
    ),
    (Mode.RETURNING, LinkEvidence.BACKLOG_ARRIVES): Transition(
        Mode.REPLAYING, "the node is uploading the reports that it buffered while offline", reason="replay_started"
    ),
    (Mode.RETURNING, LinkEvidence.BACKLOG_REPLAYED): _REPLAYED,
    (Mode.REPLAYING, LinkEvidence.BACKLOG_REPLAYED): _REPLAYED,
    **{
        (mode, LinkEvidence.LINKED_WITH_BACKLOG): _RECONNECTED
        for mode in (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.AUTONOMOUS, Mode.DISCONNECTED)
    },
    **{
        (mode, LinkEvidence.LINKED_ON_SCHEDULE): Transition(
            Mode.EDGE_CACHED, "the node runs from its cache and syncs periodically", reason="connects_at_intervals"
        )
        for mode in Mode
        if mode is not Mode.EDGE_CACHED
    },
    **{(mode, LinkEvidence.LOST): _LOST for mode in (Mode.LIVE, Mode.DELAYED, Mode.RETURNING, Mode.REPLAYING)},
    **{
        (mode, LinkEvidence.STOPPED): _STOPPED
        for mode in (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING)
    },
}


#: The default of `Thresholds.autonomous_after_s`.
AUTONOMOUS_AFTER_S = 10.0


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The connectivity thresholds for a domain."""

    #: Round-trip time above which a node is DELAYED instead of LIVE. Delays of more than a second affect users and
    #: timeouts.
    delayed_rtt_s: float = 1.0
    #: A DELAYED node becomes LIVE again when its round-trip time falls below this fraction of `delayed_rtt_s`. The
    #: hysteresis prevents jitter from causing transitions.
    live_rtt_share: Annotated[float, above_zero(1)] = 0.7
    #: How long the round-trip time must stay beyond a threshold before the mode changes. Latency spikes on a busy link
    #: usually pass within a few heartbeats.
    rtt_settle_s: float = 10.0
    #: How long a node may be disconnected before it becomes AUTONOMOUS. The default covers a normal reconnect, which
    #: takes a few seconds, and a failover, which takes one lease TTL. Nodes on high-latency links get extra time to
    #: connect.
    autonomous_after_s: float = AUTONOMOUS_AFTER_S
    #: Time without contact after which a node is DISCONNECTED, meaning that it is no longer assumed to be running. The
    #: default covers the 17-hour outage in the requirements. For a node that connects on a schedule, the time is
    #: measured from when the connection was due.
    disconnected_after_s: float = 24 * 3600.0
    #: How long an EDGE_CACHED node must stay connected before upstream controllers are told that it is online. The
    #: default is longer than a routine sync takes.
    steady_after_s: float = 60.0
    #: Minimum number of buffered reports for a reconnect to be treated as a replay. An agent sends two reports at
    #: startup (state and inventory), so fewer than four is considered normal traffic.
    replay_backlog: Annotated[int, at_least(1)] = 4
