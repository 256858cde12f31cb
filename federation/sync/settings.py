"""Sync session settings and their defaults."""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from federation.sync.child_limits import ChildBudget
from federation.sync.link.transport import PeerPath

#: Default heartbeat interval, which the sync strategy can override.
HEARTBEAT_MS = 5_000


class PeerRole(enum.Enum):
    """The peer's role as seen from this controller."""

    PARENT = "parent"
    CHILD = "child"


class ReplayLimit(Protocol):
    """Limits how many peers replay their backlog at the same time."""

    def try_admit(self, controller: str, backlog_events: int) -> int | None:
        """Acquires a replay slot. Returns None on success, or the number of milliseconds to wait before retrying."""

    def release(self, controller: str) -> None:
        """Releases the peer's replay slot."""


@dataclass(frozen=True, slots=True)
class SyncSessionSettings:
    """The settings of one session."""

    controller: str
    replica: str
    domain: str
    incarnation: str
    peer_role: PeerRole
    #: The allowed peers, mapping controller ID to domain. An empty domain matches any domain.
    peers: Mapping[str, str]
    #: Reported to the peer in `Hello`.
    log_kind: str = ""
    lease_ttl_s: int | None = None
    #: If false, the session closes once both sides are in sync.
    keep_open: bool = True
    #: Reported to the peer in `Hello`. Set only on the connecting side.
    sync_interval_ms: int | None = None
    leader_for_ms: int = 0
    #: Returns the maximum events per batch for a peer ID, or 0 for the default.
    get_batch_size: Callable[[str], int] = lambda peer: 0
    #: Returns whether new commits must wait for the next scheduled sync. None if there is no schedule.
    should_defer: Callable[[], bool] | None = None
    heartbeat_ms: int = HEARTBEAT_MS
    #: The peer's maximum heartbeat interval. Its sync strategy can only shorten the interval.
    peer_heartbeat_ms: int = HEARTBEAT_MS
    #: Estimated number of events that the peer is missing. The accepting side uses it to limit concurrent replays.
    backlog_events: int = 0
    #: Limits concurrent backlog replays. None on the connecting side.
    replay_limit: ReplayLimit | None = None
    #: Returns a child's rate limiter by controller ID. None on the connecting side.
    get_budget: Callable[[str], ChildBudget] | None = None
    #: Returns the link state saved by earlier sessions, by peer ID.
    get_peer_path: Callable[[str], PeerPath] = lambda peer: PeerPath()
    #: Returns whether this controller is unable to record the state of its nodes.
    is_stalled: Callable[[], bool] = lambda: False
    #: True if the driver stores blobs. Telemetry is then acknowledged only after its blobs have arrived.
    stores_blobs: bool = False
