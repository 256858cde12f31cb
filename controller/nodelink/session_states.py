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


class Step(enum.Enum):
    """The events that move a session."""

    CAPACITY_FREE = "there is room for the node now"
    RATE_LIMITED = "too many nodes reconnect at once"
    REJECTED = "the agent is not this node's, or not to be served here"
    PROVED_IN_SYNC = "it proved its identity, and nothing waits at the node"
    PROVED_BEHIND = "it proved its identity, and a backlog waits at the node"
    PROVED_ISOLATED = "it proved its identity, and the node is isolated for what it brought back"
    SLOT_GRANTED = "a replay slot is free"
    CHUNK_STAGED = "a chunk follows the chain"
    END_VERIFIED = "the last chunk is signed, and all that came leads there"
    VIOLATION = "what came is not what the agent recorded"
    MORE_BACKLOG = "this part is in effect; another waits at the node"
    IN_EFFECT = "all that waited is in effect"
    RELEASED = "an operator released the node"
    LOST = "the link is gone"


_S, _T = SessionState, Step

#: All transitions. A step without a transition here changes nothing.
TRANSITIONS: Final[Transitions[SessionState, Step]] = {
    (_S.GREETED, _T.CAPACITY_FREE): Transition(
        _S.CHALLENGED, "the node is known here and may come in"
    ),
    (_S.GREETED, _T.RATE_LIMITED): Transition(
        _S.DEFERRED, "its turn did not come before its agent would give up"
    ),
    (_S.GREETED, _T.REJECTED): Transition(_S.REJECTED, "the goodbye says why, and what to do"),
    (_S.CHALLENGED, _T.PROVED_IN_SYNC): Transition(_S.LIVE, "there is nothing to reconcile"),
    (_S.CHALLENGED, _T.PROVED_BEHIND): Transition(
        _S.ADMITTED, "the lock is on: nothing is sent to the node before it is reconciled"
    ),
    (_S.CHALLENGED, _T.PROVED_ISOLATED): Transition(
        _S.QUARANTINED, "its backlog was refused, and nobody has decided since"
    ),
    (_S.CHALLENGED, _T.REJECTED): Transition(_S.REJECTED, "the goodbye says why, and what to do"),
    (_S.ADMITTED, _T.SLOT_GRANTED): Transition(
        _S.REPLAYING, "first come, first served, so that no node starves"
    ),
    (_S.REPLAYING, _T.CHUNK_STAGED): Transition(_S.REPLAYING, "kept without effect until the end"),
    (_S.REPLAYING, _T.END_VERIFIED): Transition(
        _S.RECONCILING, "all of it is the agent's and in order: it may take effect"
    ),
    (_S.REPLAYING, _T.VIOLATION): Transition(
        _S.QUARANTINED, "none of it takes effect, and an operator must look"
    ),
    (_S.RECONCILING, _T.MORE_BACKLOG): Transition(
        _S.ADMITTED, "a large backlog comes in parts, and takes turns with others'"
    ),
    (_S.RECONCILING, _T.IN_EFFECT): Transition(_S.LIVE, "the lock is off: commands may come"),
    (_S.QUARANTINED, _T.RELEASED): Transition(
        _S.ENDED, "the node reconnects, and is checked again"
    ),
    **{
        (state, _T.LOST): Transition(
            _S.ENDED, "what is staged is kept for a while, for the next link"
        )
        for state in (_S.ADMITTED, _S.REPLAYING)
    },
    **{
        (state, _T.LOST): Transition(_S.ENDED, "the next link starts from what is durable")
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
    # Chunks of a backlog that was refused may still be in transit.
    _S.QUARANTINED: _ALWAYS | {"result", "replay_chunk", "attestation", "leave_request"},
}

#: States in which commands may be sent. An isolated node gets only the commands that its lifecycle allows.
UNLOCKED: Final = frozenset({_S.LIVE, _S.QUARANTINED})

#: Final states.
FINAL_STATES: Final = frozenset({_S.DEFERRED, _S.REJECTED, _S.ENDED})


class Session:
    """One node's session. `token` identifies it, and the signature at the end of a replay covers it."""

    __slots__ = ("state", "token")

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.state = SessionState.GREETED

    @property
    def is_unlocked(self) -> bool:
        """Returns whether commands may be sent."""
        return self.state in UNLOCKED

    def move(self, step: Step) -> bool:
        """Follows the transition table. Returns False and changes nothing if it has no such transition."""
        transition = TRANSITIONS.get((self.state, step))
        if transition is None:
            return False
        self.state = transition.to
        return True

    def takes(self, kind: str) -> bool:
        """Returns whether a frame of this kind is allowed now."""
        return kind in ALLOWED_FRAMES.get(self.state, frozenset())
