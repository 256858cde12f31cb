"""The states of a node's link, all transitions with their reasons, and the frames allowed in each state."""

from __future__ import annotations

from enum import Enum
from typing import Final

from souverix.state_machine import Transition, Transitions


class LinkState(Enum):
    """The states of a link."""

    DISCONNECTED = "DISCONNECTED"
    HANDSHAKE = "HANDSHAKE"
    CUSTODY = "CUSTODY"
    RETURNING = "RETURNING"
    LINKED = "LINKED"
    ISOLATED = "ISOLATED"
    CLOSING = "CLOSING"
    STOPPED = "STOPPED"


class Trigger(Enum):
    """The causes of transitions."""

    DIAL_DUE = "dial due"
    CUSTODY_OFFERED = "custody offered"
    WELCOMED = "welcomed"
    WELCOMED_LOCKED = "welcomed, and locked"
    LOCK_RELEASED = "lock released"
    ISOLATED = "isolated"
    STREAM_ENDED = "stream ended"
    SILENCE = "silence"
    STALE_FENCE = "stale fence"
    NOT_AUTHENTIC = "not authentic"
    SENT_AWAY = "sent away"
    PROTOCOL_BROKEN = "protocol broken"
    OWN_FAILURE = "own failure"
    VISIT_OVER = "visit over"
    STOP_ASKED = "stop asked"
    GOODBYE_SENT = "goodbye sent"


_D, _G, _L = LinkState.DISCONNECTED, LinkState.HANDSHAKE, LinkState.LINKED
_R, _I, _K = LinkState.RETURNING, LinkState.ISOLATED, LinkState.CUSTODY
_C, _S = LinkState.CLOSING, LinkState.STOPPED

ESTABLISHED = frozenset({_R, _L, _I})
"""States in which the controller has welcomed us."""

TRANSITIONS: Final[Transitions[LinkState, Trigger]] = {
    (_D, Trigger.DIAL_DUE): Transition(_G, "the pause is over: dial, and say hello"),
    (_D, Trigger.STOP_ASKED): Transition(_S, "nobody to say goodbye to"),
    (_G, Trigger.WELCOMED): Transition(_L, "the controller took the hello under a fence we accept"),
    (_G, Trigger.STREAM_ENDED): Transition(_D, "refused, unreachable, or lost before the welcome"),
    (_G, Trigger.SILENCE): Transition(_D, "no welcome within the handshake timeout"),
    (_G, Trigger.STALE_FENCE): Transition(_D, "the sender is not the known leader"),
    (_G, Trigger.NOT_AUTHENTIC): Transition(_D, "the sender has not proved to be our controller"),
    (_G, Trigger.SENT_AWAY): Transition(_D, "the controller said goodbye instead of welcome"),
    (_G, Trigger.PROTOCOL_BROKEN): Transition(_D, "the first frame was not a welcome"),
    (_G, Trigger.OWN_FAILURE): Transition(
        _D, "a write to the state directory failed: try again later"
    ),
    (_G, Trigger.STOP_ASKED): Transition(_S, "not welcomed yet, so no goodbye is needed"),
    (_G, Trigger.WELCOMED_LOCKED): Transition(
        _R, "what waits here must be reconciled before anything else"
    ),
    (_G, Trigger.CUSTODY_OFFERED): Transition(_K, "a relay stores a copy of our oldest reports"),
    (_K, Trigger.STOP_ASKED): Transition(_S, "no controller is connected, so no goodbye is needed"),
    **{
        (_K, trigger): Transition(_D, because)
        for trigger, because in (
            (Trigger.STREAM_ENDED, "the stream broke or the relay closed it"),
            (
                Trigger.SILENCE,
                "the silence limit has passed: another address may lead to the controller",
            ),
            (Trigger.NOT_AUTHENTIC, "a relay must not speak for the controller"),
            (Trigger.SENT_AWAY, "the relay's controller is back, or it stores no more"),
            (Trigger.PROTOCOL_BROKEN, "only a goodbye may follow the offer"),
            (Trigger.OWN_FAILURE, "we could not read our reports: try again later"),
        )
    },
    (_R, Trigger.LOCK_RELEASED): Transition(_L, "the backlog is in effect at the controller"),
    (_R, Trigger.ISOLATED): Transition(
        _I, "the backlog was refused: it waits here for an operator"
    ),
    **{
        (state, trigger): Transition(_D, because)
        for state in (_R, _L, _I)
        for trigger, because in (
            (Trigger.STREAM_ENDED, "the stream broke or the controller closed it"),
            (Trigger.SILENCE, "silent for too long: another may be leader by now"),
            (Trigger.STALE_FENCE, "the sender has been superseded"),
            (Trigger.NOT_AUTHENTIC, "somebody in between makes, changes or withholds frames"),
            (Trigger.SENT_AWAY, "the controller said goodbye"),
            (Trigger.PROTOCOL_BROKEN, "the controller contradicts the contract or our numbering"),
            (Trigger.OWN_FAILURE, "a write to the state directory failed: try again later"),
        )
    },
    **{
        (state, Trigger.STOP_ASKED): Transition(_C, "say goodbye, then stop")
        for state in (_R, _L, _I)
    },
    **{
        (state, Trigger.VISIT_OVER): Transition(_D, "nothing is left to do until the next visit")
        for state in (_L, _I)
    },
    (_C, Trigger.GOODBYE_SENT): Transition(_S, "the goodbye was sent"),
    (_C, Trigger.STREAM_ENDED): Transition(_S, "the stream ended before the goodbye left"),
    (_C, Trigger.SILENCE): Transition(_S, "the goodbye could not leave in time"),
    (_C, Trigger.OWN_FAILURE): Transition(_S, "we stop anyway"),
}
"""All transitions. A trigger that has no edge in a state changes nothing."""

_ALWAYS = frozenset(
    {
        "heartbeat_ack",
        "heartbeat_timing",
        "replicas",
        "trust",
        "tunnel",
        "report_ack",
        "result_ack",
        "want_values",
        "fragment",
        "receipt",
    }
)

ALLOWED_FRAMES: dict[LinkState, frozenset[str | None]] = {
    _G: frozenset({"challenge", "welcome", "custody_offer"}),
    _K: frozenset(),
    _R: _ALWAYS | {"replay_turn", "lock_released", "isolated"},
    _L: _ALWAYS
    | {
        "command",
        "cancel",
        "attestation_challenge",
        "desired_state",
        "pin_successions",
        "upcoming",
        "leave_answer",
        None,
    },
    _I: _ALWAYS | {"command", "cancel", "attestation_challenge", "leave_answer", None},
}
"""Frames allowed in each state, besides a goodbye; None: a kind that this version does not know.

RETURNING accepts no command. A state that is missing here ignores all frames.
"""

UNFENCED = frozenset({"heartbeat_ack", "custody_offer", "fragment", "receipt"})
"""Frames that a relay may make, and those that have no effect on the node. They need no fence, and change none."""
