"""The sync session state machine: its phases, their allowed frames, and the transitions between them."""

import enum
from collections.abc import Mapping
from typing import Final

from souverix.state_machine import Transition, Transitions


class SyncPhase(enum.Enum):
    """The phases of a session."""

    HANDSHAKE = "handshake"
    COMPARING = "comparing"
    POSITIONING = "positioning"
    SYNCING = "syncing"
    CLOSED = "closed"


class SyncTrigger(enum.Enum):
    """The events that move a session from one phase to another."""

    ADMITTED = "admitted"
    COMPARED = "compared"
    POSITIONED = "positioned"
    IN_SYNC = "in_sync"
    REJECTED = "rejected"
    PROTOCOL_ERROR = "protocol_error"
    TIMED_OUT = "timed_out"
    CLOSED_BY_PEER = "closed_by_peer"
    CLOSED_LOCALLY = "closed_locally"


#: The frame kinds allowed in each phase, with their purposes. Any other frame is a protocol error that closes the
#: session. The fixed order ensures that a peer's digests, positions and batches build on its earlier frames.
ALLOWED_FRAMES: Final[Mapping[SyncPhase, Mapping[str, str]]] = {
    SyncPhase.HANDSHAKE: {"hello": "each side sends a hello message first"},
    SyncPhase.COMPARING: {
        "have_digests": "stream digests are exchanged after the handshake",
        "heartbeat": "keeps the session alive during a long comparison",
    },
    SyncPhase.POSITIONING: {
        "have_positions": "lists stream positions for the domains whose digests differ",
        "heartbeat": "keeps the session alive while positions are exchanged",
    },
    SyncPhase.SYNCING: {
        "batches": "carries events",
        "backlog_holds": "tells the child which events to hold until the rest of their backlog has arrived",
        "ack": "acknowledges that events are durable",
        "credit": "grants flow-control credit",
        "forward": "forwards a client's write to another controller",
        "forward_reply": "returns the result of a forwarded write",
        "want_chunks": "requests chunks of blobs that events refer to",
        "chunk": "returns a blob chunk",
        "find_fork": "searches for the last common event of a forked stream",
        "fork_found": "returns the position of the last event that both forks share",
        "truncate": "tells the peer to discard its fork of an event stream",
        "show_batch": "requests the peer's fork of an event stream during fork repair",
        "batch_shown": "returns a batch of events from the requested fork",
        "state_report": "carries state digests, and the results of comparing them",
        "list_state": "requests the checksums of individual keys after a state mismatch",
        "state_listing": "returns a page of key checksums",
        "flush": "asks the parent to send changes now instead of at the next scheduled time",
        "durability_wait": "tells the parent whether callers are waiting for upstream acknowledgements",
        "tunnel": "asks the child for a tunnel to a node",
        "feeds": "notifies the child that the advisory feeds have changed",
        "replicas": "announces the addresses of the parent's replicas",
        "heartbeat": "keeps the session alive",
    },
    SyncPhase.CLOSED: {},
}

#: Triggers that close a session in any phase, with their descriptions.
_CLOSING_TRIGGERS: Final[Mapping[SyncTrigger, str]] = {
    SyncTrigger.PROTOCOL_ERROR: "the peer violated the protocol and can no longer be trusted",
    SyncTrigger.TIMED_OUT: "the peer timed out, so its connection slot is freed",
    SyncTrigger.CLOSED_BY_PEER: "the peer closed the session",
    SyncTrigger.CLOSED_LOCALLY: "the replica shut down, lost leadership, or has a newer session with the same peer",
}

TRANSITIONS: Final[Transitions[SyncPhase, SyncTrigger]] = {
    (SyncPhase.HANDSHAKE, SyncTrigger.ADMITTED): Transition(
        SyncPhase.COMPARING, "the peer is known, supports a common protocol version, and may replay its backlog"
    ),
    (SyncPhase.HANDSHAKE, SyncTrigger.REJECTED): Transition(
        SyncPhase.CLOSED,
        "the peer is unknown, has no common protocol version, or too many peers are replaying backlogs",
    ),
    (SyncPhase.COMPARING, SyncTrigger.COMPARED): Transition(
        SyncPhase.POSITIONING, "all the peer's digests have arrived, identifying the domains that differ"
    ),
    (SyncPhase.POSITIONING, SyncTrigger.POSITIONED): Transition(
        SyncPhase.SYNCING, "all the peer's positions have arrived, identifying the events that it is missing"
    ),
    (SyncPhase.SYNCING, SyncTrigger.IN_SYNC): Transition(
        SyncPhase.CLOSED, "both sides are in sync, and the sync mode does not keep sessions open"
    ),
    **{
        (phase, step): Transition(SyncPhase.CLOSED, reason)
        for phase in SyncPhase
        if phase is not SyncPhase.CLOSED
        for step, reason in _CLOSING_TRIGGERS.items()
    },
}
