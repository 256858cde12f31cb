"""The link's states, its transition table, and the frames allowed in each state."""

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


class LinkTrigger(Enum):
    """The events that cause link state transitions."""

    DIAL_DUE = "dial due"
    CUSTODY_OFFERED = "custody offered"
    WELCOMED = "welcomed"
    WELCOMED_LOCKED = "welcomed with lock"
    LOCK_RELEASED = "lock released"
    ISOLATED = "isolated"
    STREAM_ENDED = "stream ended"
    SILENCE = "silence"
    STALE_FENCE = "stale fence"
    NOT_AUTHENTIC = "authentication failed"
    GOODBYE_RECEIVED = "goodbye received"
    PROTOCOL_ERROR = "protocol error"
    LOCAL_ERROR = "local error"
    SCHEDULED_DISCONNECT = "scheduled disconnect"
    STOP_REQUESTED = "stop requested"
    GOODBYE_SENT = "goodbye sent"


_DISCONNECTED, _HANDSHAKE, _LINKED = LinkState.DISCONNECTED, LinkState.HANDSHAKE, LinkState.LINKED
_RETURNING, _ISOLATED, _CUSTODY = LinkState.RETURNING, LinkState.ISOLATED, LinkState.CUSTODY
_CLOSING, _STOPPED = LinkState.CLOSING, LinkState.STOPPED

ESTABLISHED_STATES = frozenset({_RETURNING, _LINKED, _ISOLATED})
"""States in which the controller has sent its welcome."""

TRANSITIONS: Final[Transitions[LinkState, LinkTrigger]] = {
    (_DISCONNECTED, LinkTrigger.DIAL_DUE): Transition(
        _HANDSHAKE, "the backoff has expired, so the agent connects and sends a hello message"
    ),
    (_DISCONNECTED, LinkTrigger.STOP_REQUESTED): Transition(
        _STOPPED, "no stream is open, so no goodbye message is needed"
    ),
    (_HANDSHAKE, LinkTrigger.WELCOMED): Transition(
        _LINKED, "the controller accepted the hello message and presented a valid fencing token"
    ),
    (_HANDSHAKE, LinkTrigger.STREAM_ENDED): Transition(
        _DISCONNECTED, "the connection failed or closed before the welcome message arrived"
    ),
    (_HANDSHAKE, LinkTrigger.SILENCE): Transition(
        _DISCONNECTED, "no welcome message arrived within the handshake timeout"
    ),
    (_HANDSHAKE, LinkTrigger.STALE_FENCE): Transition(_DISCONNECTED, "the sender is not the current leader"),
    (_HANDSHAKE, LinkTrigger.NOT_AUTHENTIC): Transition(
        _DISCONNECTED, "the sender failed to authenticate as the node's controller"
    ),
    (_HANDSHAKE, LinkTrigger.GOODBYE_RECEIVED): Transition(
        _DISCONNECTED, "the controller rejected the handshake with a goodbye message"
    ),
    (_HANDSHAKE, LinkTrigger.PROTOCOL_ERROR): Transition(
        _DISCONNECTED, "the controller violated the handshake protocol"
    ),
    (_HANDSHAKE, LinkTrigger.LOCAL_ERROR): Transition(
        _DISCONNECTED, "a write to the state directory failed; the agent retries later"
    ),
    (_HANDSHAKE, LinkTrigger.STOP_REQUESTED): Transition(
        _STOPPED, "the link is not established, so no goodbye message is needed"
    ),
    (_HANDSHAKE, LinkTrigger.WELCOMED_LOCKED): Transition(
        _RETURNING, "the backlog must be reconciled before normal operation resumes"
    ),
    (_HANDSHAKE, LinkTrigger.CUSTODY_OFFERED): Transition(
        _CUSTODY, "a relay offered to store a copy of the oldest reports"
    ),
    (_CUSTODY, LinkTrigger.STOP_REQUESTED): Transition(
        _STOPPED, "no controller is connected, so no goodbye message is needed"
    ),
    **{
        (_CUSTODY, trigger): Transition(_DISCONNECTED, because)
        for trigger, because in (
            (LinkTrigger.STREAM_ENDED, "the stream failed or the relay closed it"),
            (LinkTrigger.SILENCE, "the idle timeout expired; another address may reach the controller"),
            (LinkTrigger.NOT_AUTHENTIC, "the relay sent a frame that only the controller may send"),
            (LinkTrigger.GOODBYE_RECEIVED, "the relay reconnected to its controller or cannot store more reports"),
            (LinkTrigger.PROTOCOL_ERROR, "only a goodbye message is valid after the relay's offer to store reports"),
            (LinkTrigger.LOCAL_ERROR, "reading the reports failed; the agent retries later"),
        )
    },
    (_RETURNING, LinkTrigger.LOCK_RELEASED): Transition(_LINKED, "the controller has applied the backlog"),
    (_RETURNING, LinkTrigger.ISOLATED): Transition(
        _ISOLATED, "the backlog was rejected and stays on the node until an operator intervenes"
    ),
    **{
        (state, trigger): Transition(_DISCONNECTED, because)
        for state in (_RETURNING, _LINKED, _ISOLATED)
        for trigger, because in (
            (LinkTrigger.STREAM_ENDED, "the stream failed or the controller closed it"),
            (LinkTrigger.SILENCE, "the idle timeout expired; the leader may have changed"),
            (LinkTrigger.STALE_FENCE, "the sender is no longer the leader"),
            (LinkTrigger.NOT_AUTHENTIC, "an intermediary forged, modified or withheld frames"),
            (LinkTrigger.GOODBYE_RECEIVED, "the controller sent a goodbye message"),
            (LinkTrigger.PROTOCOL_ERROR, "the controller violated the protocol or disagrees on the report sequence"),
            (LinkTrigger.LOCAL_ERROR, "a write to the state directory failed; the agent retries later"),
        )
    },
    **{
        (state, LinkTrigger.STOP_REQUESTED): Transition(_CLOSING, "the agent sends a goodbye message before stopping")
        for state in (_RETURNING, _LINKED, _ISOLATED)
    },
    **{
        (state, LinkTrigger.SCHEDULED_DISCONNECT): Transition(
            _DISCONNECTED, "no work remains until the next scheduled connection"
        )
        for state in (_LINKED, _ISOLATED)
    },
    (_CLOSING, LinkTrigger.GOODBYE_SENT): Transition(_STOPPED, "the goodbye message was sent"),
    (_CLOSING, LinkTrigger.STREAM_ENDED): Transition(_STOPPED, "the stream closed before the goodbye message was sent"),
    (_CLOSING, LinkTrigger.SILENCE): Transition(_STOPPED, "sending the goodbye message timed out"),
    (_CLOSING, LinkTrigger.LOCAL_ERROR): Transition(_STOPPED, "a local error does not prevent shutdown"),
}
"""The transition table. A trigger with no entry for the current state is ignored."""

_COMMON_FRAMES = frozenset(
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
    _HANDSHAKE: frozenset({"challenge", "welcome", "custody_offer"}),
    _CUSTODY: frozenset(),
    _RETURNING: _COMMON_FRAMES | {"replay_turn", "lock_released", "isolated"},
    _LINKED: _COMMON_FRAMES
    | {
        "command",
        "cancel",
        "attestation_challenge",
        "desired_state",
        "pin_rotations",
        "upcoming",
        "leave_answer",
        None,
    },
    _ISOLATED: _COMMON_FRAMES | {"command", "cancel", "attestation_challenge", "leave_answer", None},
}
"""Frame kinds allowed in each state, in addition to goodbye. None stands for a kind unknown to this version.

RETURNING does not accept commands. States that are not listed ignore all frames.
"""

UNFENCED_FRAME_KINDS = frozenset({"heartbeat_ack", "custody_offer", "fragment", "receipt"})
"""Frame kinds exempt from fencing, because a relay may originate them or they have no effect on the node."""
