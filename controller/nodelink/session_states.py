"""The state machine of one node's session, from hello to live, and the frames allowed in each state.

A session belongs to a node, not to a stream: a relay's stream carries many sessions.
"""

import enum
from collections.abc import Mapping
from typing import Final

from souverix.state_machine import Transition, Transitions


class SessionState(enum.IntEnum):
    """The state of a session. The numbers are used on the wire."""

    GREETED = 1
    CHALLENGED = 2
    ADMITTED = 3
    REPLAYING = 4
    RECONCILING = 5
    LIVE = 6
    QUARANTINED = 7
    DEFERRED = 8
    REJECTED = 9
    ENDED = 10


class SessionTrigger(enum.Enum):
    """The events that change a session's state."""

    CAPACITY_FREE = "the controller has capacity for the node"
    RATE_LIMITED = "too many nodes are reconnecting"
    REJECTED = "authentication failed, or this controller does not serve the node"
    PROVED_IN_SYNC = "the agent authenticated and has no backlog"
    PROVED_WITH_BACKLOG = "the agent authenticated and has a backlog"
    PROVED_ISOLATED = "the agent authenticated, but the node is quarantined for a rejected backlog"
    SLOT_GRANTED = "a replay slot is free"
    CHUNK_STAGED = "a chunk matches the hash chain"
    END_VERIFIED = "the signature over the complete hash chain is valid"
    VIOLATION = "the backlog failed verification"
    MORE_BACKLOG = "part of the backlog has been applied, and more remains"
    BACKLOG_APPLIED = "the entire backlog has been applied"
    RELEASED = "an operator released the node"
    LOST = "the link was lost"


#: The transition table. A trigger that has no entry for the current state is ignored.
TRANSITIONS: Final[Transitions[SessionState, SessionTrigger]] = {
    (SessionState.GREETED, SessionTrigger.CAPACITY_FREE): Transition(
        SessionState.CHALLENGED, "the controller asks the agent to prove its identity"
    ),
    (SessionState.GREETED, SessionTrigger.RATE_LIMITED): Transition(
        SessionState.DEFERRED, "the node could not be admitted before its handshake timeout"
    ),
    (SessionState.GREETED, SessionTrigger.REJECTED): Transition(
        SessionState.REJECTED, "the goodbye frame explains the rejection"
    ),
    (SessionState.CHALLENGED, SessionTrigger.PROVED_IN_SYNC): Transition(
        SessionState.LIVE, "there is nothing to reconcile"
    ),
    (SessionState.CHALLENGED, SessionTrigger.PROVED_WITH_BACKLOG): Transition(
        SessionState.ADMITTED, "the session is locked: no commands are sent until the backlog is applied"
    ),
    (SessionState.CHALLENGED, SessionTrigger.PROVED_ISOLATED): Transition(
        SessionState.QUARANTINED, "an operator has not released the node yet"
    ),
    (SessionState.CHALLENGED, SessionTrigger.REJECTED): Transition(
        SessionState.REJECTED, "the goodbye frame explains the rejection"
    ),
    (SessionState.ADMITTED, SessionTrigger.SLOT_GRANTED): Transition(
        SessionState.REPLAYING, "replay slots are granted in arrival order, so that no node starves"
    ),
    (SessionState.REPLAYING, SessionTrigger.CHUNK_STAGED): Transition(
        SessionState.REPLAYING, "staged reports are not applied until the final signature is verified"
    ),
    (SessionState.REPLAYING, SessionTrigger.END_VERIFIED): Transition(
        SessionState.RECONCILING, "the backlog is authentic and in order, so it can be applied"
    ),
    (SessionState.REPLAYING, SessionTrigger.VIOLATION): Transition(
        SessionState.QUARANTINED, "the staged reports are discarded, and an operator must investigate"
    ),
    (SessionState.RECONCILING, SessionTrigger.MORE_BACKLOG): Transition(
        SessionState.ADMITTED, "a large backlog is replayed in parts, so that other nodes can use the slot"
    ),
    (SessionState.RECONCILING, SessionTrigger.BACKLOG_APPLIED): Transition(
        SessionState.LIVE, "the session is unlocked, and commands can be sent"
    ),
    (SessionState.QUARANTINED, SessionTrigger.RELEASED): Transition(
        SessionState.ENDED, "the node reconnects, and is checked again"
    ),
    **{
        (state, SessionTrigger.LOST): Transition(
            SessionState.ENDED, "staged reports are retained temporarily, so that the replay can resume"
        )
        for state in (SessionState.ADMITTED, SessionState.REPLAYING)
    },
    **{
        (state, SessionTrigger.LOST): Transition(
            SessionState.ENDED, "the next session continues after the last committed report"
        )
        for state in (
            SessionState.GREETED,
            SessionState.CHALLENGED,
            SessionState.RECONCILING,
            SessionState.LIVE,
            SessionState.QUARANTINED,
        )
    },
}

_ALWAYS = frozenset({"heartbeat", "goodbye"})

#: Frames allowed in each state after the handshake. Any other frame is a protocol error.
ALLOWED_FRAMES: Final[Mapping[SessionState, frozenset[str]]] = {
    SessionState.ADMITTED: _ALWAYS,
    SessionState.REPLAYING: _ALWAYS | {"replay_chunk"},
    SessionState.RECONCILING: _ALWAYS | {"chunk"},
    SessionState.LIVE: _ALWAYS | {"report", "chunk", "result", "attestation", "leave_request"},
    # Chunks of the rejected backlog may still be in transit.
    SessionState.QUARANTINED: _ALWAYS | {"result", "replay_chunk", "attestation", "leave_request"},
}

#: States in which commands may be sent. An isolated node gets only the commands that its lifecycle allows.
UNLOCKED_STATES: Final = frozenset({SessionState.LIVE, SessionState.QUARANTINED})

FINAL_STATES: Final = frozenset({SessionState.DEFERRED, SessionState.REJECTED, SessionState.ENDED})


class NodeSession:
    """One node's session. `token` identifies the session, and is covered by the signature at the end of a replay."""

    __slots__ = ("state", "token")

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.state = SessionState.GREETED

    @property
    def is_unlocked(self) -> bool:
        """Whether commands may be sent."""
        return self.state in UNLOCKED_STATES

    def transition(self, trigger: SessionTrigger) -> bool:
        """Applies a trigger. Returns False if the current state has no transition for that trigger."""
        transition = TRANSITIONS.get((self.state, trigger))
        if transition is None:
            return False
        self.state = transition.to
        return True

    def allows_frame(self, kind: str) -> bool:
        """Returns whether a frame of this kind is allowed now."""
        return kind in ALLOWED_FRAMES.get(self.state, frozenset())
