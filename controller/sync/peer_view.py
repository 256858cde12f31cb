"""What operators see of a peer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from federation.sync.child_limits import Use, Wait
from federation.sync.lag import SyncDebt
from federation.sync.phases import Phase
from federation.sync.settings import PeerRole


@dataclass(frozen=True, slots=True)
class PeerView:
    """A peer as operators see it. Times are in milliseconds since the epoch; None: never, or not known."""

    controller: str
    domain: str
    role: PeerRole
    phase: Phase
    address: str
    last_seen_ms: int | None
    debt: SyncDebt | None
    skew_ms: int | None
    last_error: str
    next_attempt_ms: int | None
    last_in_sync_ms: int | None
    #: How much of its limits a child has used.
    uses: Sequence[Use] = ()
    #: What waits because a limit is used up: at the child, or here if the peer is the parent.
    waits: Sequence[Wait] = ()
    #: When the next periodic sync is due, if the link is closed and on time; or when held changes are sent.
    next_sync_ms: int | None = None
    #: True if the peer lacks only reports that wait for the next tick.
    lacks_only_new_reports: bool = False
