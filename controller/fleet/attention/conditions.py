"""Data types of the attention queue: kinds, severities and conditions. Times are in milliseconds since the epoch."""

from __future__ import annotations

import enum
import hashlib
from dataclasses import dataclass
from typing import Final, NamedTuple

#: Length of an item's id, in hexadecimal digits. 64 bits are enough to avoid collisions.
ID_DIGITS = 16


class Kind(enum.IntEnum):
    """The cause of an item. Numbers are those of the protocol (`AttentionKind`)."""

    NODE_DRIFT = 1
    NODE_UNHEALTHY = 2
    NODE_AUTONOMOUS = 3
    NODE_DISCONNECTED = 4
    NODE_FLAPPING = 5
    NODE_RETURN_STUCK = 6
    NODE_SYNC_DEBT = 7
    NODE_QUARANTINED = 8
    MAINTENANCE_OVERDUE = 9
    UPDATE_STUCK = 10
    DECOMMISSION_STUCK = 11
    WAIVER_EXPIRING = 12
    NODE_CLAIMED_TWICE = 13
    NODE_AGENT_REFUSED = 14
    NODE_CLOCK_OFF = 15
    NODE_REPORTS_DROPPED = 72
    COMMAND_UNSUCCESSFUL = 16
    CONFLICT_OPEN = 17
    AUTHORITY_MISMATCH = 18
    AUTHORITY_TRANSFER_PENDING = 19
    CONTROLLER_CUT_OFF = 20
    CONTROLLER_SYNC_DEBT = 21
    CONTROLLER_CLOCK_OFF = 22
    STREAM_QUARANTINED = 23
    STREAM_WAITING = 24
    LOG_SET_BACK = 25
    EVENTS_DROPPED = 76
    UPDATE_FAILED = 26
    ROLLOUT_HELD = 27
    CHILD_LIMIT = 28
    SUPPLY_CHAIN_VIOLATION = 30
    WIPE_NOT_CONFIRMED = 31
    ENROLLMENT_PENDING = 35
    REVOKED_CALLER = 34
    ROOT_SUPERSEDED = 36
    ATTESTATION_FAILED = 40
    ATTESTATION_MISSING = 41
    DISK_FULL = 50
    BACKUP_OVERDUE = 55
    CERTIFICATE_ENDING = 45
    NAME_CLASH = 68
    CHILD_REFUSED = 69

    @property
    def word(self) -> str:
        """The kind as users write it, such as "node-drift"."""
        return self.name.lower().replace("_", "-")


class Severity(enum.IntEnum):
    """How serious an item is. Numbers are those of the protocol (`AttentionSeverity`)."""

    LOW = 1
    MEDIUM = 2
    HIGH = 3
    CRITICAL = 4


#: Kinds whose beginning is not recorded in any fact. For them, `since` is when this controller first saw the problem;
#: it may be later at another controller, or after a restart. A mark on such an item counts until it is withdrawn.
UNDATED: Final = frozenset({
    Kind.NODE_UNHEALTHY, Kind.NODE_FLAPPING, Kind.NODE_CLOCK_OFF, Kind.NODE_SYNC_DEBT,
    Kind.CONTROLLER_SYNC_DEBT, Kind.CONTROLLER_CLOCK_OFF, Kind.STREAM_QUARANTINED,
    Kind.SUPPLY_CHAIN_VIOLATION, Kind.REVOKED_CALLER, Kind.ROOT_SUPERSEDED, Kind.DISK_FULL,
    Kind.CHILD_LIMIT, Kind.CHILD_REFUSED,
    Kind.BACKUP_OVERDUE,
})  # fmt: skip

#: Kinds about a node's connectivity. They are unknown for domains whose controller cannot be reached.
CONNECTIVITY: Final = frozenset({
    Kind.NODE_AUTONOMOUS, Kind.NODE_DISCONNECTED, Kind.NODE_FLAPPING, Kind.NODE_RETURN_STUCK,
})  # fmt: skip

#: Kinds that follow from facts in the log, so all controllers with these facts agree on them. The other kinds depend on
#: what one controller sees of its links, its callers and its configuration.
FROM_FACTS: Final = frozenset(Kind) - {
    Kind.NODE_SYNC_DEBT,
    Kind.CONTROLLER_SYNC_DEBT,
    Kind.CONTROLLER_CLOCK_OFF,
    Kind.CHILD_LIMIT,
    Kind.CHILD_REFUSED,
    Kind.STREAM_QUARANTINED,
    Kind.STREAM_WAITING,
    Kind.REVOKED_CALLER,
    Kind.ROOT_SUPERSEDED,
    Kind.DISK_FULL,
    Kind.BACKUP_OVERDUE,
    Kind.CERTIFICATE_ENDING,
}


class Cause(NamedTuple):
    """Identifies an item."""

    kind: Kind
    domain: str
    subject: str


@dataclass(frozen=True, slots=True)
class Condition:
    """A problem that exists now."""

    kind: Kind
    domain: str
    subject: str
    severity: Severity
    since_ms: int
    #: Describes the cause. Contains no ages, because these would change all the time.
    message: str
    #: A souverixctl command for the next step.
    next_step: str
    #: How far the limit is exceeded, as a factor from 1.
    extent: float = 1.0
    #: Number of affected nodes.
    nodes: int = 0

    @property
    def cause(self) -> Cause:
        """What identifies this condition."""
        return Cause(self.kind, self.domain, self.subject)


class CheckResult(NamedTuple):
    """The problems of one source, and when to judge it again even if nothing is written."""

    conditions: tuple[Condition, ...] = ()
    look_again_ms: int | None = None


def item_id(cause: Cause) -> str:
    """Returns the id of an item. It is the same at every controller."""
    preimage = "\0".join((cause.kind.name, cause.domain, cause.subject))
    return hashlib.sha256(preimage.encode()).hexdigest()[:ID_DIGITS]
