"""The state machine of one node's session, from hello to live, and the frames allowed in each state.

A session belongs to a node, not to a stream: a relay's stream carries many sessions.
"""

from __future__ import annotations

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


_S, _T = SessionState, SessionTrigger

#: The transition table. A trigger that has no entry for the current state is ignored.
TRANSITIONS: Final[Transitions[SessionState, SessionTrigger]] = {
    (_S.GREETED, _T.CAPACITY_FREE): Transition(
        _S.CHALLENGED, "the controller asks the agent to prove its identity"
    ),
    (_S.GREETED, _T.RATE_LIMITED): Transition(
        _S.DEFERRED, "the node could not be admitted before its handshake timeout"
    ),
    (_S.GREETED, _T.REJECTED): Transition(_S.REJECTED, "the goodbye frame explains the rejection"),
    (_S.CHALLENGED, _T.PROVED_IN_SYNC): Transition(_S.LIVE, "there is nothing to reconcile"),
    (_S.CHALLENGED, _T.PROVED_WITH_BACKLOG): Transition(
        _S.ADMITTED, "the session is locked: no commands are sent until the backlog is applied"
    ),
    (_S.CHALLENGED, _T.PROVED_ISOLATED): Transition(
        _S.QUARANTINED, "an operator has not released the node yet"
    ),
    (_S.CHALLENGED, _T.REJECTED): Transition(
        _S.REJECTED, "the goodbye frame explains the rejection"
    ),
    (_S.ADMITTED, _T.SLOT_GRANTED): Transition(
        _S.REPLAYING, "replay slots are granted in arrival order, so that no node starves"
    ),
    (_S.REPLAYING, _T.CHUNK_STAGED): Transition(
        _S.REPLAYING, "staged reports are not applied until the final signature is verified"
    ),
    (_S.REPLAYING, _T.END_VERIFIED): Transition(
        _S.RECONCILING, "the backlog is authentic and in order, so it can be applied"
    ),
    (_S.REPLAYING, _T.VIOLATION): Transition(
        _S.QUARANTINED, "the staged reports are discarded, and an operator must investigate"
    ),
    (_S.RECONCILING, _T.MORE_BACKLOG): Transition(
        _S.ADMITTED, "a large backlog is replayed in parts, so that other nodes can use the slot"
    ),
    (_S.RECONCILING, _T.BACKLOG_APPLIED): Transition(
        _S.LIVE, "the session is unlocked, and commands can be sent"
    ),
    (_S.QUARANTINED, _T.RELEASED): Transition(
        _S.ENDED, "the node reconnects, and is checked again"
    ),
    **{
        (state, _T.LOST): Transition(
            _S.ENDED, "staged reports are retained temporarily, so that the replay can resume"
        )
        for state in (_S.ADMITTED, _S.REPLAYING)
    },
    **{
        (state, _T.LOST): Transition(
            _S.ENDED, "the next session continues after the last committed report"
        )
        for state in (_S.GREETED, _S.CHALLENGED, _S.RECONCILING, _S.LIVE, _S.QUARANTINED)
    },
}

_ALWAYS = frozenset({"heartbeat", "goodbye"})

#: Frames allowed in each state after the handshake. Any other frame is a protocol error.
ALLOWED_FRAMES: Final[Mapping[SessionState, frozenset[str]]] = {
    _S.ADMITTED: _ALWAYS,
    _S.REPLAYING: _ALWAYS | {"replay_chunk"},
    _S.RECONCILING: _ALWAYS | {"chunk"},
    _S.LIVE: _ALWAYS | {"report", "chunk", "result", "attestation", "leave_request"},
    # Chunks of the rejected backlog may still be in transit.
    _S.QUARANTINED: _ALWAYS | {"result", "replay_chunk", "attestation", "leave_request"},
}

#: States in which commands may be sent. An isolated node gets only the commands that its lifecycle allows.
UNLOCKED_STATES: Final = frozenset({_S.LIVE, _S.QUARANTINED})

FINAL_STATES: Final = frozenset({_S.DEFERRED, _S.REJECTED, _S.ENDED})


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
