"""The settings of a sync session and their defaults."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from federation.sync.child_limits import ChildBudget
from federation.sync.link.transport import PeerPath

#: Longest time between two heartbeats, unless the sync strategy sets another time.
HEARTBEAT_MS = 5_000


class PeerRole(enum.Enum):
    """The peer's role as seen from this controller."""

    PARENT = "parent"
    CHILD = "child"


class ReplayLimit(Protocol):
    """Limits how many peers replay their backlog at the same time."""

    def try_admit(self, controller: str, backlog_events: int) -> int | None:
        """Returns None if the peer may continue, or the milliseconds after which it should try again."""

    def replayed(self, controller: str) -> None:
        """Frees the peer's place, because it has sent its backlog."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of one session."""

    controller: str
    replica: str
    domain: str
    incarnation: int
    peer_role: PeerRole
    #: Allowed peers: controller -> domain that it serves. An empty domain allows any.
    peers: Mapping[str, str]
    #: As in `Hello`.
    log_kind: str = ""
    lease_ttl_s: int | None = None
    #: False if the session ends when both sides are in sync.
    keep_open: bool = True
    #: As in `Hello`. Only the side that dials sets them.
    sync_interval_ms: int | None = None
    leader_for_ms: int = 0
    #: Returns the most events in one run for a peer, by its id; 0: the default.
    batch_events_of: Callable[[str], int] = lambda peer: 0
    #: Tells whether new commits must wait now. None: they never wait for a schedule.
    is_held: Callable[[], bool] | None = None
    heartbeat_ms: int = HEARTBEAT_MS
    #: Longest time between two frames of the peer. Its strategy may set a shorter time, never a longer one.
    peer_heartbeat_ms: int = HEARTBEAT_MS
    #: Number of events that the other side probably lacks. The dialled side uses it to limit replays.
    backlog_events: int = 0
    #: None on the side that dials.
    replay_limit: ReplayLimit | None = None
    #: Returns what a child may still send, by the id of its controller. None on the side that dials.
    budget_of: Callable[[str], ChildBudget] | None = None
    #: Returns what earlier sessions with a peer have left, by its id.
    path_of: Callable[[str], PeerPath] = lambda peer: PeerPath()
    #: True if the driver stores blobs. Telemetry is then acknowledged only once its blobs are here.
    keeps_values: bool = False
