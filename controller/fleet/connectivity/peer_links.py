"""Tracks the state of the sync links between this controller and its peers.

A controller cannot directly observe the links downstream of its children. Each end of a link therefore records the
link's transitions as events, which replicate like any other (docs/reference/twins.md). A link with no record has
never been up. After its first sync, a healthy link only writes records for periodic syncs.

Callers pass times in monotonic seconds. A time of None means "never".
"""

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from controller.fleet.connectivity.schedule import grace_s
from controller.scheduling.token_bucket import TokenBucket
from souverix.formatting import format_exact_duration
from souverix.state_machine import Transition, Transitions

#: Burst and sustained rate at which one link's transitions are recorded. Node transitions have the same limits. The
#: end of the state UP is exempt, because a delay would show stale data as current. That at most doubles the rate.
RECORDS_BURST = 6
RECORDS_PER_S = 1 / 30


class PeerLinkState(enum.IntEnum):
    """The state of a peer link. Values match `souverix.internal.v1.PeerLinkState`, except that SCHEDULED is recorded as
    DOWN with the time of the next sync.
    """

    NEW = 0
    UP = 1
    DOWN = 2
    SCHEDULED = 3


class PeerEvidence(enum.Enum):
    """The observations that change the state of a link."""

    LOST = "no sync session was established within the timeout"
    STALLED = "a sync session is open, but does not keep the peer's data current"
    BRIEF_CONTACT = "the peer connected briefly and disconnected again"
    IN_SYNC = "a sync session is established and has caught up"
    SYNCED = "a periodic sync is complete"
    OVERDUE = "the next periodic sync is overdue"


#: Reason code recorded when a periodic sync is overdue.
SYNC_OVERDUE = "sync_overdue"

#: Reason code recorded when the peer is connected, but its reports do not arrive in time.
SYNC_STALLED = "sync_stalled"

TRANSITIONS: Final[Transitions[PeerLinkState, PeerEvidence]] = {
    (PeerLinkState.NEW, PeerEvidence.IN_SYNC): Transition(
        PeerLinkState.UP, "data from the peer is current", reason="first_contact"
    ),
    **{
        (state, evidence): Transition(PeerLinkState.DOWN, "data from the peer may now be stale", reason=reason)
        for state in (PeerLinkState.NEW, PeerLinkState.UP)
        for evidence, reason in ((PeerEvidence.LOST, "connection_lost"), (PeerEvidence.STALLED, SYNC_STALLED))
    },
    (PeerLinkState.DOWN, PeerEvidence.BRIEF_CONTACT): Transition(
        PeerLinkState.DOWN, "the time of last contact is updated", reason="scheduled_connection_closed"
    ),
    **{
        (state, PeerEvidence.IN_SYNC): Transition(
            PeerLinkState.UP, "data from the peer is current again", reason="connection_detected"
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
        PeerLinkState.DOWN, "the peer missed its scheduled sync", reason=SYNC_OVERDUE
    ),
    (PeerLinkState.SCHEDULED, PeerEvidence.LOST): Transition(
        PeerLinkState.DOWN, "the link no longer has a sync schedule", reason="connection_lost"
    ),
}


class NextSync(NamedTuple):
    """The next session of a link that syncs periodically."""

    due_s: float
    overdue_s: float
    interval_s: float

    @classmethod
    def after(cls, interval_s: float, now_s: float) -> NextSync:
        """Schedules the next sync one interval from now."""
        return cls.restore(now_s + interval_s, interval_s, now_s)

    @classmethod
    def restore(cls, due_s: float, interval_s: float, now_s: float) -> NextSync:
        """Restores a previously announced sync. If it is already due, its grace period starts now."""
        return cls(due_s, max(due_s, now_s) + grace_s(interval_s), interval_s)


@dataclass(frozen=True, slots=True)
class PeerContact:
    """The current status of the connection to a peer."""

    #: When this process last heard from the peer without a backlog or stall, or None if it never has.
    heard_s: float | None
    #: Whether the session's initial backlog has arrived, or None if there is no session or it has stalled.
    in_sync: bool | None
    #: None if the link has no schedule.
    next_sync: NextSync | None = None
    #: True if the peer has reported pending events throughout this session.
    has_backlog: bool = False
    #: Why an open session has stalled, or empty if it has not.
    stall: str = ""


@dataclass(frozen=True, slots=True)
class PeerChange:
    """A state change of a peer link.

    `heard_s` is the time of last contact. For a link that has come back up, it is the last contact before the outage,
    and for a link that is up for the first time, it is None.
    """

    peer: str
    state: PeerLinkState
    reason: str
    evidence: str
    heard_s: float | None
    #: Only set in state SCHEDULED.
    next_sync: NextSync | None = None


@dataclass(slots=True)
class _Peer:
    state: PeerLinkState
    #: The time of last contact, or None if the peer has never connected. Such a link is never reported as lost.
    last_contact_s: float | None
    #: The time of last contact when the latest transition was recorded.
    reported_s: float | None
    rate_limiter: TokenBucket
    disconnected_since_s: float | None = None
    connected_since_s: float | None = None
    #: The next sync as last recorded.
    next_sync: NextSync | None = None
    #: True if the peer has reconnected but its backlog has not arrived yet. The contact time is frozen until then.
    is_behind: bool = False


class PeerLinks:
    """Tracks all peer links of one controller."""

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}

    def restore(
        self, peer: str, state: PeerLinkState, heard_s: float | None, now_s: float, next_sync: NextSync | None = None
    ) -> None:
        """Adds a peer in its recorded state. `heard_s` is the time of last contact according to that record."""
        reported_s = None if state in (PeerLinkState.NEW, PeerLinkState.UP) else heard_s
        self._peers[peer] = _Peer(state, heard_s, reported_s, _new_rate_limiter(now_s), next_sync=next_sync)

    def __contains__(self, peer: str) -> bool:
        return peer in self._peers

    def update(self, peer: str, contact: PeerContact, limit_s: float, now_s: float) -> PeerChange | None:
        """Updates the state of one link and returns the change to record, if any.

        A link is considered down after `limit_s` seconds without a session. The time is measured from the first call
        that observed the outage, so a process that was itself suspended gets time to check its sessions.
        """
        link = self._peers.get(peer)
        if link is None:
            link = self._peers[peer] = _Peer(PeerLinkState.NEW, None, None, _new_rate_limiter(now_s))
        evidence, detail = _evaluate_contact(link, contact, limit_s, now_s)
        transition = TRANSITIONS.get((link.state, evidence)) if evidence is not None else None
        if transition is None or link.last_contact_s is None:
            return None
        if not link.rate_limiter.take(now_s) and link.state is not PeerLinkState.UP:
            return None
        # When a link comes back up, report the last contact before the outage, because the state of the controllers
        # behind the peer is not known yet.
        heard_s = link.reported_s if transition.to is PeerLinkState.UP else link.last_contact_s
        link.state = transition.to
        link.reported_s = link.last_contact_s
        next_sync = None
        if transition.to is PeerLinkState.SCHEDULED:
            next_sync = link.next_sync = contact.next_sync
        return PeerChange(peer, transition.to, transition.reason, detail, heard_s, next_sync)

    def compute_next_update_s(self, peer: str, contact: PeerContact, now_s: float) -> float | None:
        """Returns when a link that was just updated with `contact` needs its next `update`, or None for never.

        The result is valid until a session with the peer starts or closes.
        """
        link = self._peers[peer]
        if contact.in_sync is not None:
            return None if link.state is PeerLinkState.UP else now_s
        if link.last_contact_s is None:
            return None
        if contact.next_sync not in (None, link.next_sync):
            return now_s
        if link.state is PeerLinkState.SCHEDULED and contact.next_sync is not None:
            return contact.next_sync.overdue_s
        is_reported = link.reported_s is not None and link.reported_s >= link.last_contact_s
        return None if link.state is PeerLinkState.DOWN and is_reported else now_s


def _evaluate_contact(
    link: _Peer, contact: PeerContact, timeout_s: float, now_s: float
) -> tuple[PeerEvidence | None, str]:
    """Updates the link's timers from `contact`. Returns the resulting evidence, if any, and its description."""
    if contact.in_sync is not None:
        is_reconnecting = link.state is not PeerLinkState.UP
        link.is_behind = is_reconnecting and contact.has_backlog and not contact.in_sync
    elif contact.next_sync not in (None, link.next_sync):
        link.is_behind = False  # A periodic sync was completed since the last call.
    if contact.heard_s is not None and not link.is_behind:
        link.last_contact_s = contact.heard_s
    if contact.in_sync is not None:
        link.disconnected_since_s = None
        if link.connected_since_s is None:
            link.connected_since_s = now_s
        connected_s = now_s - link.connected_since_s
        # The two ends of a busy link are rarely in sync at the same moment, so a long-lived session also counts as in
        # sync. A periodic session closes as soon as it completes, and is recorded when it closes.
        is_long_lived = connected_s >= timeout_s and not link.is_behind
        if (contact.in_sync and contact.next_sync is None) or is_long_lived:
            return PeerEvidence.IN_SYNC, f"sync session established for {connected_s:.1f} s"
        return None, ""
    link.connected_since_s = None
    if link.disconnected_since_s is None:
        link.disconnected_since_s = now_s
    disconnected_s = now_s - link.disconnected_since_s
    next_sync = contact.next_sync
    if next_sync is not None and next_sync != link.next_sync:
        return PeerEvidence.SYNCED, f"syncs every {format_exact_duration(next_sync.interval_s)}"
    if disconnected_s < timeout_s:
        return None, ""
    if next_sync is not None and link.state is PeerLinkState.SCHEDULED:
        if now_s < next_sync.overdue_s:
            return None, ""
        interval, overdue_s = format_exact_duration(next_sync.interval_s), now_s - next_sync.due_s
        return PeerEvidence.OVERDUE, f"scheduled sync is {overdue_s:.0f} s overdue (interval {interval})"
    if contact.stall and link.state is not PeerLinkState.DOWN:
        return PeerEvidence.STALLED, contact.stall
    detail = f"no sync session for {disconnected_s:.1f} s, limit {timeout_s:g} s"
    if link.state is not PeerLinkState.DOWN:
        return PeerEvidence.LOST, detail
    if link.reported_s is None or (link.last_contact_s is not None and link.last_contact_s > link.reported_s):
        return PeerEvidence.BRIEF_CONTACT, detail
    return None, ""


def _new_rate_limiter(now_s: float) -> TokenBucket:
    return TokenBucket(RECORDS_PER_S, RECORDS_BURST, now_s)


#: Maximum number of in-sync periods retained per link. A flapping link can create one per second.
MAX_SPANS = 8


class InSyncPeriod(NamedTuple):
    """A period during which a session was in sync: the initial backlog had arrived, and no events were pending at the
    end.
    """

    since_s: float
    until_s: float

    @property
    def duration_s(self) -> float:
        """Length of the period in seconds."""
        return self.until_s - self.since_s


def append_period(periods: Iterable[InSyncPeriod], latest_period: InSyncPeriod) -> list[InSyncPeriod]:
    """Returns the periods with `latest_period` appended, dropping earlier periods that are not longer
    than `latest_period`.
    """
    longer_periods = [period for period in periods if period.duration_s > latest_period.duration_s]
    return [*longer_periods[: MAX_SPANS - 1], latest_period]


def known_until_s(periods: Iterable[InSyncPeriod], report_delay_s: float) -> float | None:
    """Returns the time up to which the peer's outage reports are known to be complete, or None if unknown.

    The peer needs up to `report_delay_s` to detect and report an outage of its own peers, for example after a restart.
    In-sync periods shorter than this delay are ignored, and the delay is subtracted from the end of each longer period.
    """
    end_times_s = [period.until_s - report_delay_s for period in periods if period.duration_s >= report_delay_s]
    return max(end_times_s, default=None)
