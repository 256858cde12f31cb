"""The phases of a sync session: which frames are allowed in each phase, and which steps lead to which phase."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from souverix.state_machine import Transition, Transitions


class Phase(enum.Enum):
    """The phases of a session."""

    HANDSHAKE = "handshake"
    COMPARING = "comparing"
    POSITIONING = "positioning"
    SYNCING = "syncing"
    CLOSED = "closed"


class Step(enum.Enum):
    """The events that move a session from one phase to another."""

    ADMITTED = "admitted"
    COMPARED = "compared"
    POSITIONED = "positioned"
    IN_SYNC = "in_sync"
    REFUSED = "refused"
    BROKEN = "broken"
    SILENT = "silent"
    DISMISSED = "dismissed"
    ENDED = "ended"


#: phase -> frame kind -> why it is allowed there. Any other frame ends the session as a protocol error. The fixed order
#: ensures that a peer's digests, positions and runs are based on what it sent before.
ALLOWED: Final[Mapping[Phase, Mapping[str, str]]] = {
    Phase.HANDSHAKE: {"hello": "each side sends a hello first"},
    Phase.COMPARING: {
        "have_digests": "digests follow the handshake",
        "heartbeat": "comparing may take long",
    },
    Phase.POSITIONING: {
        "have_positions": "positions follow where digests differ",
        "heartbeat": "positions may take many frames",
    },
    Phase.SYNCING: {
        "runs": "events",
        "ack": "events are durable",
        "credit": "there is room for more",
        "forward": "a client's write for another controller",
        "forward_reply": "its outcome",
        "want_chunks": "blobs named by events",
        "chunk": "their pieces",
        "find_fork": "the other holds another version of a stream, and looks for what is in common",
        "fork_found": "what is in common",
        "truncate": "the parent's version of a stream wins",
        "show_run": "a parent forgot what a child holds of it",
        "run_shown": "what it forgot",
        "flush": "an operator at the child does not want to wait for the downstream frequency",
        "tunnel": "a parent asks for a tunnel to a node",
        "feeds": "a parent says that its feeds of advisories have changed",
        "replicas": "a parent says where its replicas are reached",
        "heartbeat": "liveness",
    },
    Phase.CLOSED: {},
}

#: Steps that end a session in any phase, with the reason.
_ENDS: Final[Mapping[Step, str]] = {
    Step.BROKEN: "the peer sent what the protocol forbids, and nothing it sends can be relied on",
    Step.SILENT: "the peer has timed out, and its connection occupies a slot",
    Step.DISMISSED: "the peer said goodbye",
    Step.ENDED: "the driver ends it: shutdown, lost leadership, a newer session of the same peer",
}

TRANSITIONS: Final[Transitions[Phase, Step]] = {
    (Phase.HANDSHAKE, Step.ADMITTED): Transition(
        Phase.COMPARING, "the peer is known, speaks a common version and may replay now"
    ),
    (Phase.HANDSHAKE, Step.REFUSED): Transition(
        Phase.CLOSED, "the peer is unknown, speaks no common version, or too many replay at once"
    ),
    (Phase.COMPARING, Step.COMPARED): Transition(
        Phase.POSITIONING, "all of the peer's digests came: it is known which domains differ"
    ),
    (Phase.POSITIONING, Step.POSITIONED): Transition(
        Phase.SYNCING, "all of the peer's positions came: it is known what it lacks"
    ),
    (Phase.SYNCING, Step.IN_SYNC): Transition(
        Phase.CLOSED, "both sides are in sync, and the mode keeps no session open"
    ),
    **{
        (phase, step): Transition(Phase.CLOSED, reason)
        for phase in Phase
        if phase is not Phase.CLOSED
        for step, reason in _ENDS.items()
    },
}
