"""The sync status of a peer, as shown to operators."""

from collections.abc import Sequence
from dataclasses import dataclass

from federation.sync.child_limits import ChildThrottle, LimitUsage
from federation.sync.lag import SyncDebt
from federation.sync.phases import SyncPhase
from federation.sync.settings import PeerRole


@dataclass(slots=True)
class PeerView:
    """A peer's sync status. Times are in Unix milliseconds, and None means never or unknown."""

    controller: str
    domain: str
    role: PeerRole
    phase: SyncPhase
    address: str
    last_seen_ms: int | None
    debt: SyncDebt | None
    skew_ms: int | None
    last_error: str
    next_attempt_ms: int | None
    last_in_sync_ms: int | None
    #: A child's usage of each rate limit.
    uses: Sequence[LimitUsage] = ()
    #: The data that is being throttled by a rate limit: the child's, or this controller's if the peer is the parent.
    waits: Sequence[ChildThrottle] = ()
    #: When the next periodic sync or downstream batch is due. None if nothing is scheduled or the sync is overdue.
    next_sync_ms: int | None = None
    #: True if the peer is missing only reports that are batched until the next tick.
    has_only_reports_pending: bool = False
    #: The clock skew in the last session, if the link is closed as its sync mode allows.
    last_skew_ms: int | None = None
