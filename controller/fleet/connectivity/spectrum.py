"""The state machine for the connectivity of a node: its modes, the evidence that leads from one mode to another, and
the thresholds for it.

The modes come from the requirements. Evidence that has no transition for a mode changes nothing. The evidence itself is
found in `table.py` and `due.py`.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Annotated, Final

from souverix.settings.declaration import above_zero, at_least
from souverix.state_machine import Transition, Transitions


class Mode(enum.IntEnum):
    """The connectivity mode of a node. The numbers are those of the protocol (`ConnectivityMode`)."""

    UNKNOWN = 0
    LIVE = 1
    DELAYED = 2
    EDGE_CACHED = 3
    AUTONOMOUS = 4
    DISCONNECTED = 5
    RETURNING = 6
    REPLAYING = 7


class Evidence(enum.Enum):
    """The observations that change the mode of a node."""

    LINKED = "a link stands, and nothing much waits at the node"
    LINKED_FAR = "a link with long round trips stands, and nothing much waits at the node"
    LINKED_WITH_BACKLOG = "a link stands, and a backlog waits at the node"
    BACKLOG_ARRIVES = "the first report of the backlog has arrived"
    BACKLOG_REPLAYED = "all reports that waited are in effect"
    BACKLOG_REPLAYED_FAR = (
        "all reports that waited are in effect, over a link with long round trips"
    )
    ROUND_TRIP_LONG = "round trips have been long for a while"
    ROUND_TRIP_SHORT = "round trips have been short for a while"
    VISITS = "a link stands, and the agent says that it connects at intervals"
    VISIT_LASTS = "the visit has lasted for a while"
    VISIT_OVER = "the visit has ended"
    VISIT_OVERDUE = "the node did not come by when it should have"
    LOST = "no link has stood for a while"
    SILENT_TOO_LONG = "nothing was heard for longer than a node is trusted to work alone"
    STOPPED = "the agent said that it stops"


#: The reason in the record of a visit at whose end nothing was left to do.
VISIT_COMPLETE = "visit_complete"

_M, _E = Mode, Evidence

_LOST = Transition(
    _M.AUTONOMOUS,
    "a cut-off node works on by the policies it holds, and records",
    reason="connection_lost",
)
_STOPPED = Transition(
    _M.DISCONNECTED, "the node itself said that nothing works on", reason="agent_stopped"
)
_BACK = Transition(
    _M.RETURNING,
    "what waits must be replayed before the node is live again",
    reason="connection_detected",
)
_REPLAYED = Transition(
    _M.LIVE, "all that waited has arrived and is in effect", reason="replay_completed"
)
_FAR = Transition(_M.DELAYED, "connected, but not in real time", reason="latency_high")

#: All transitions.
TRANSITIONS: Final[Transitions[Mode, Evidence]] = {
    (_M.UNKNOWN, _E.LINKED): Transition(
        _M.LIVE, "heard for the first time", reason="first_contact"
    ),
    (_M.UNKNOWN, _E.LINKED_WITH_BACKLOG): _BACK,
    (_M.LIVE, _E.ROUND_TRIP_LONG): _FAR,
    **{
        (mode, _E.LINKED_FAR): _FAR
        for mode in (_M.UNKNOWN, _M.EDGE_CACHED, _M.AUTONOMOUS, _M.DISCONNECTED)
    },
    **{(mode, _E.BACKLOG_REPLAYED_FAR): _FAR for mode in (_M.RETURNING, _M.REPLAYING)},
    (_M.DELAYED, _E.ROUND_TRIP_SHORT): Transition(
        _M.LIVE, "in real time again", reason="latency_normal"
    ),
    (_M.EDGE_CACHED, _E.LINKED): Transition(
        _M.LIVE, "the node stays instead of coming by at intervals", reason="link_steady"
    ),
    (_M.EDGE_CACHED, _E.VISIT_LASTS): Transition(
        _M.EDGE_CACHED, "the levels above must not wait for it any longer", reason="visit_lasts"
    ),
    (_M.EDGE_CACHED, _E.VISIT_OVER): Transition(
        _M.EDGE_CACHED, "every level learns when it is expected back", reason=VISIT_COMPLETE
    ),
    (_M.EDGE_CACHED, _E.VISIT_OVERDUE): Transition(
        _M.AUTONOMOUS,
        "the node is away for longer than its interval explains",
        reason="contact_overdue",
    ),
    (_M.AUTONOMOUS, _E.LINKED): Transition(
        _M.LIVE, "back, and there is nothing to replay", reason="connection_detected"
    ),
    (_M.AUTONOMOUS, _E.SILENT_TOO_LONG): Transition(
        _M.DISCONNECTED, "nothing tells any more that the node is working", reason="silent_too_long"
    ),
    (_M.DISCONNECTED, _E.LINKED): Transition(
        _M.LIVE, "back, and there is nothing to replay", reason="connection_detected"
    ),
    (_M.RETURNING, _E.BACKLOG_ARRIVES): Transition(
        _M.REPLAYING, "the node uploads what it recorded while it was away", reason="replay_started"
    ),
    (_M.RETURNING, _E.BACKLOG_REPLAYED): _REPLAYED,
    (_M.REPLAYING, _E.BACKLOG_REPLAYED): _REPLAYED,
    **{
        (mode, _E.LINKED_WITH_BACKLOG): _BACK
        for mode in (_M.LIVE, _M.DELAYED, _M.EDGE_CACHED, _M.AUTONOMOUS, _M.DISCONNECTED)
    },
    **{
        (mode, _E.VISITS): Transition(
            _M.EDGE_CACHED,
            "it works from its cache and syncs at intervals",
            reason="connects_at_intervals",
        )
        for mode in Mode
        if mode is not _M.EDGE_CACHED
    },
    **{(mode, _E.LOST): _LOST for mode in (_M.LIVE, _M.DELAYED, _M.RETURNING, _M.REPLAYING)},
    **{
        (mode, _E.STOPPED): _STOPPED
        for mode in (_M.LIVE, _M.DELAYED, _M.EDGE_CACHED, _M.RETURNING, _M.REPLAYING)
    },
}


#: The default of `Thresholds.autonomous_after_s`.
AUTONOMOUS_AFTER_S = 10.0


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds of one domain."""

    #: Round-trip time above which a node is DELAYED instead of LIVE. Delays of more than a second are noticed by people
    #: and timers.
    delayed_rtt_s: float = 1.0
    #: A DELAYED node is LIVE again below this share of `delayed_rtt_s`. Between the two values the mode does not
    #: change, so that jitter does not cause transitions.
    live_rtt_share: Annotated[float, above_zero(1)] = 0.7
    #: Time for which the round-trip time must stay beyond the threshold. A burst on a busy link ends within a few
    #: heartbeats.
    rtt_settle_s: float = 10.0
    #: Time without a link after which a node is AUTONOMOUS. An agent that lost its stream reconnects at once and tries
    #: all addresses within seconds. A change of leader takes one lease time. Shorter interruptions are ignored.
    #: A far node also gets the round trips that it needs to connect.
    autonomous_after_s: float = AUTONOMOUS_AFTER_S
    #: Time without contact after which a node is DISCONNECTED, that is, no longer assumed to be working. The
    #: requirements have an example of a node that is away for 17 hours. For a node that connects at intervals, it
    #: begins when the node is due.
    disconnected_after_s: float = 24 * 3600.0
    #: Time after which the visit of an EDGE_CACHED node is recorded as lasting, so that the levels above know that it
    #: is connected. It is longer than a visit that only syncs.
    steady_after_s: float = 60.0
    #: Number of waiting reports from which a reconnect is treated as a replay. A starting agent sends two reports, its
    #: state and its inventory, so fewer than twice that is normal traffic.
    replay_backlog: Annotated[int, at_least(1)] = 4
