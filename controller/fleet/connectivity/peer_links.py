"""A link between two controllers, as one end sees it: its state machine, and when it was in sync.

A controller cannot see whether a link below its child is up. So each end of a link records the link's transitions, and
the records travel like all other events (docs/concepts/connectivity.md). A link without any record counts as up, so a
federation without failures writes no records, except one for each periodic sync.

Times are monotonic seconds, given as arguments. None means "never".
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from controller.fleet.connectivity.schedule import grace_s
from controller.scheduling.token_bucket import TokenBucket
from souverix.formatting import format_exact_duration
from souverix.state_machine import Transition, Transitions

#: Most transitions of one link that are recorded at once, and the long-term rate. The limits for a node's transitions
#: are the same.
RECORDS_BURST = 6
RECORDS_PER_S = 1 / 30


class PeerLinkState(enum.IntEnum):
    """The state of a link. The numbers are those of the protocol (`souverix.internal.v1.PeerLinkState`). SCHEDULED is
    recorded as DOWN with the time of the next sync.
    """

    UP = 1
    DOWN = 2
    SCHEDULED = 3


class PeerEvidence(enum.Enum):
    """The observations that change the state of a link."""

    LOST = "no session has stood for a while"
    VISITED = "the peer came by, and has been gone again for a while"
    IN_SYNC = "a session stands, and what waited has arrived"
    SYNCED = "a periodic sync is complete"
    OVERDUE = "the next periodic sync did not come in time"


#: The reason in the record of a link whose periodic sync did not come.
SYNC_OVERDUE = "sync_overdue"

#: All transitions.
TRANSITIONS: Final[Transitions[PeerLinkState, PeerEvidence]] = {
    (PeerLinkState.UP, PeerEvidence.LOST): Transition(
        PeerLinkState.DOWN,
        "what happens beyond the link is unknown from now on",
        reason="connection_lost",
    ),
    (PeerLinkState.DOWN, PeerEvidence.VISITED): Transition(
        PeerLinkState.DOWN,
        "what is beyond was known for the time of the visit",
        reason="visit_over",
    ),
    **{
        (state, PeerEvidence.IN_SYNC): Transition(
            PeerLinkState.UP, "what is beyond the link is known again", reason="connection_detected"
        )
        for state in (PeerLinkState.DOWN, PeerLinkState.SCHEDULED)
    },
    **{
        (state, PeerEvidence.SYNCED): Transition(
            PeerLinkState.SCHEDULED, "the link is closed until the next sync", reason="synced"
        )
        for state in PeerLinkState
    },
    (PeerLinkState.SCHEDULED, PeerEvidence.OVERDUE): Transition(
        PeerLinkState.DOWN, "the schedule no longer explains the absence", reason=SYNC_OVERDUE
    ),
    (PeerLinkState.SCHEDULED, PeerEvidence.LOST): Transition(
        PeerLinkState.DOWN, "the link has no schedule any more", reason="connection_lost"
    ),
}


class NextSync(NamedTuple):
    """The next session of a link that syncs periodically."""

    due_s: float
    overdue_s: float
    interval_s: float

    @classmethod
    def after(cls, interval_s: float, now_s: float) -> NextSync:
        """Returns the sync that follows one which has ended now."""
        return cls.restored(now_s + interval_s, interval_s, now_s)

    @classmethod
    def restored(cls, due_s: float, interval_s: float, now_s: float) -> NextSync:
        """Returns a sync that was announced earlier. If it was due while this end was away, it gets its grace now."""
        return cls(due_s, max(due_s, now_s) + grace_s(interval_s), interval_s)


@dataclass(frozen=True, slots=True)
class Contact:
    """The present contact with a peer."""

    #: When this process last heard the peer; None if never.
    heard_s: float | None
    #: True if everything that waited when the session began has arrived; None if there is no session.
    in_sync: bool | None
    #: None if the link has no schedule.
    next_sync: NextSync | None = None
    #: True while the peer says that events wait there, and has said nothing else in this session.
    has_backlog: bool = False


@dataclass(frozen=True, slots=True)
class PeerChange:
    """A change of a link's state. `heard_s` is when the peer was last heard. If the link is up again, it is when the
    peer was last heard before the outage.
    """

    peer: str
    state: PeerLinkState
    reason: str
    evidence: str
    heard_s: float
    #: Set with the state SCHEDULED.
    next_sync: NextSync | None = None


@dataclass(slots=True)
class _Peer:
    state: PeerLinkState
    #: When the peer was last heard; None if never. In that case the link cannot be lost.
    heard_s: float | None
    #: When the peer was last heard before the latest record.
    reported_s: float | None
    rate: TokenBucket
    absent_from_s: float | None = None
    linked_from_s: float | None = None
    #: The next sync as last recorded.
    next_sync: NextSync | None = None
    #: True if the backlog of an absence has not arrived, although the peer came back. It then does not count as heard.
    is_behind: bool = False


class PeerLinks:
    """All links of one controller."""

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}

    def restore(
        self,
        peer: str,
        state: PeerLinkState,
        heard_s: float | None,
        now_s: float,
        next_sync: NextSync | None = None,
    ) -> None:
        """Adds a peer with its recorded state. `heard_s` is when the peer was last heard before that record."""
        reported_s = None if state is PeerLinkState.UP else heard_s
        self._peers[peer] = _Peer(state, heard_s, reported_s, _rate(now_s), next_sync=next_sync)

    def __contains__(self, peer: str) -> bool:
        return peer in self._peers

    def update(
        self, peer: str, contact: Contact, limit_s: float, now_s: float
    ) -> PeerChange | None:
        """Updates the state of one link. Returns the change to record, or None. `limit_s` is how long a link may be
        without a session until it counts as down.

        The time without a session is measured from the call that first noticed it. So a process that was itself
        suspended first finds out whether its sessions still work.
        """
        link = self._peers.get(peer)
        if link is None:
            link = self._peers[peer] = _Peer(PeerLinkState.UP, None, None, _rate(now_s))
        evidence, detail = _evidence(link, contact, limit_s, now_s)
        transition = TRANSITIONS.get((link.state, evidence)) if evidence is not None else None
        if transition is None or link.heard_s is None or not link.rate.take(now_s):
            return None
        # For a link that is up again, report the time before the outage: the state behind the link is not known yet.
        reported_s = link.reported_s if transition.to is PeerLinkState.UP else None
        link.state = transition.to
        link.reported_s = link.heard_s
        next_sync = None
        if transition.to is PeerLinkState.SCHEDULED:
            next_sync = link.next_sync = contact.next_sync
        return PeerChange(
            peer, transition.to, transition.reason, detail, reported_s or link.heard_s, next_sync
        )


def _evidence(
    link: _Peer, contact: Contact, limit_s: float, now_s: float
) -> tuple[PeerEvidence | None, str]:
    """Returns the evidence from the present contact, if any, and the measurement behind it."""
    if contact.in_sync is not None:
        is_back = link.state is not PeerLinkState.UP
        link.is_behind = is_back and contact.has_backlog and not contact.in_sync
    elif contact.next_sync not in (None, link.next_sync):
        link.is_behind = False  # A periodic sync was completed since the last call.
    if contact.heard_s is not None and not link.is_behind:
        link.heard_s = contact.heard_s
    if contact.in_sync is not None:
        link.absent_from_s = None
        if link.linked_from_s is None:
            link.linked_from_s = now_s
        linked_s = now_s - link.linked_from_s
        # On a busy link the two sides may rarely be in sync at the same moment. So a session that lasts counts, too.
        # A periodic sync that is complete ends at once, and is recorded then.
        has_lasted = linked_s >= limit_s and not link.is_behind
        if (contact.in_sync and contact.next_sync is None) or has_lasted:
            return PeerEvidence.IN_SYNC, f"a session has stood for {linked_s:.1f} s"
        return None, ""
    link.linked_from_s = None
    if link.absent_from_s is None:
        link.absent_from_s = now_s
    absent_s = now_s - link.absent_from_s
    next_sync = contact.next_sync
    if next_sync is not None and next_sync != link.next_sync:
        return PeerEvidence.SYNCED, f"it syncs every {format_exact_duration(next_sync.interval_s)}"
    if absent_s < limit_s:
        return None, ""
    if next_sync is not None and link.state is PeerLinkState.SCHEDULED:
        if now_s < next_sync.overdue_s:
            return None, ""
        every, late = format_exact_duration(next_sync.interval_s), now_s - next_sync.due_s
        return PeerEvidence.OVERDUE, f"it syncs every {every}, and is {late:.0f} s late"
    detail = f"no sync session for {absent_s:.1f} s, limit {limit_s:g} s"
    if link.state is not PeerLinkState.DOWN:
        return PeerEvidence.LOST, detail
    if link.reported_s is None or (link.heard_s is not None and link.heard_s > link.reported_s):
        return PeerEvidence.VISITED, detail
    return None, ""


def _rate(now_s: float) -> TokenBucket:
    return TokenBucket(RECORDS_PER_S, RECORDS_BURST, now_s)


#: Most periods kept for one link. A link that reconnects often can create one each second.
MAX_SPANS = 8


class InSyncPeriod(NamedTuple):
    """A period in which a session was in sync: the initial backlog had arrived, and nothing waited at its end."""

    since_s: float
    until_s: float

    @property
    def lasted_s(self) -> float:
        """Length of the period in seconds."""
        return self.until_s - self.since_s


def with_latest(spans: Iterable[InSyncPeriod], latest: InSyncPeriod) -> list[InSyncPeriod]:
    """Returns the periods that are still useful: a later one that lasted as long replaces an earlier one."""
    longer = [span for span in spans if span.lasted_s > latest.lasted_s]
    return [*longer[: MAX_SPANS - 1], latest]


def known_until_s(spans: Iterable[InSyncPeriod], report_delay_s: float) -> float | None:
    """Returns the time up to which everything was known that the peer reports within `report_delay_s`; None if there is
    none.

    A link that has just reconnected tells nothing yet about the controllers behind it. The peer may have restarted, and
    needs time to notice which of its own peers are missing.
    """
    ends = [span.until_s - report_delay_s for span in spans if span.lasted_s >= report_delay_s]
    return max(ends, default=None)
