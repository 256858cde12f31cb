"""Records which commands users issued, what really ran, and which faults happened.

Times are seconds on the monotonic clock, which no host's clock step affects.
"""

import enum
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.fleet.scripts import Behaviour, Ending, Run

ROOT = "global"

#: The domain of each node. The island is air-gapped.
HOMES = {"left": "zone", "right": "zone", "late": "zone", "remote": "island"}

#: The members of a redundancy group in which one node may be unavailable.
PAIR = ("left", "right")

#: The node that is registered from the start, but enrolls only during the history.
LATE_NODE = "late"

SCRIPT_TIMEOUT_S = 20

#: A lifetime that outlasts every fault.
LONG_TTL_S = 3600


class Kind(enum.StrEnum):
    """The action of a request."""

    CHANGE = "change"
    INSPECT = "inspect"
    #: The changing script, issued as read-only.
    DISGUISED_CHANGE = "disguised-change"
    #: A restart has no parameters, so each node gets at most one.
    RESTART = "restart"
    PING = "ping"


@dataclass(kw_only=True)
class Request:
    """A command or job that a user has submitted. Its `label` is a script parameter or the payload of a ping."""

    label: str
    kind: Kind
    nodes: tuple[str, ...]
    user: str
    #: The domain whose controller the user has called.
    origin: str
    issue_s: float = math.nan
    ttl_s: int = LONG_TTL_S
    behaviour: Behaviour = field(default_factory=Behaviour)
    is_job: bool = False
    #: How long a job waits for a node before it counts the node as silent. Its command then expires too.
    node_timeout_s: int = LONG_TTL_S
    is_at_most_once: bool = False
    #: Whether it overrides freezes and maintenance windows.
    is_emergency: bool = False
    #: When a user first tried to cancel it.
    cancel_s: float = math.inf
    #: The nodes whose key had been reset without the controller of `origin` knowing. The user meant their old disks.
    mistaken_nodes: tuple[str, ...] = ()

    @property
    def changes_node(self) -> bool:
        return self.kind in (Kind.CHANGE, Kind.RESTART)

    @property
    def expire_s(self) -> float:
        return self.issue_s + self.ttl_s

    def __str__(self) -> str:
        flags = {
            f"job with {self.node_timeout_s} s per node": self.is_job,
            "at most once": self.is_at_most_once,
            "emergency": self.is_emergency,
            "fails": self.behaviour.exit_code,
            "is interrupted": self.behaviour.is_interrupted,
        }
        details = [f"TTL {self.ttl_s} s", f"takes {self.behaviour.duration_s} s", *filter(flags.get, flags)]
        return f"{self.label} for {'+'.join(self.nodes)} by {self.user} at {self.origin}: {', '.join(details)}"


class Start(NamedTuple):
    """One real execution of a request on a node."""

    request: Request
    run: Run
    #: Whether the network connected the agent to its running controller at that moment.
    was_connected: bool

    @property
    def end_s(self) -> float:
        return math.inf if self.run.end_s is None else self.run.end_s

    @property
    def was_interrupted(self) -> bool:
        return self.run.ending in (Ending.KILLED, Ending.INTERRUPTED)

    @property
    def has_succeeded(self) -> bool:
        return self.run.ending is Ending.EXITED and not self.request.behaviour.exit_code

    def __str__(self) -> str:
        run = self.run
        return f"{self.request.label} on {run.node} from {run.start_s:.2f} to {self.end_s:.2f} ({run.ending})"


class Fault(enum.Enum):
    """The events that excuse a controller or an agent from knowing or doing something."""

    RESTORE = "a domain's controller was restored from a backup"
    STOP = "a host was stopped or killed"
    AMNESIA = "a node's state directory was reverted or lost"
    NEW_KEY = "a node got a new agent key"
    KEY_RESET = "an operator reset a node's pinned key, after a new key or after a restore that had lost one"
    LOSS = "a node's connection began to drop frames silently"
    RESTRICTION = "an operator set a freeze or a maintenance window in a domain"
    REVOCATION = "a user's identity was revoked"


class CommandTruth:
    """Everything that has really happened in one history."""

    def __init__(self) -> None:
        #: The requests by label, oldest first. A request that the API has rejected is not included.
        self.requests: dict[str, Request] = {}
        self.starts: list[Start] = []
        #: The times of each fault, by the name of the affected domain, node or user.
        self.faults: dict[tuple[Fault, str], list[float]] = defaultdict(list)

    def has_fault(self, fault: Fault, name: str, after_s: float = -math.inf, before_s: float = math.inf) -> bool:
        """Returns whether a fault has affected a domain, node or user during a period."""
        return any(after_s <= time_s <= before_s for time_s in self.faults[fault, name])

    def list_starts(self, request: Request, node: str) -> list[Start]:
        return [start for start in self.starts if start.request is request and start.run.node == node]
