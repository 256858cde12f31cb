"""Data types of the attention queue: kinds and conditions. Times are in milliseconds since the epoch."""

from __future__ import annotations

import hashlib
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

from controller.fleet.attention.rules import KIND_NAMES, Severity
from souverix.v1 import attention_pb2

#: Length of an item's id, in hexadecimal digits. 64 bits are enough to avoid collisions.
ID_DIGITS = 16


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class AttentionKind:
    """A kind of item. Each is declared once, beside its check in `checks/` or `probes/`."""

    number: attention_pb2.AttentionKind
    _: KW_ONLY
    #: Default weight; 10 is normal. Threats to the control of the fleet weigh most, then nodes that cannot be trusted,
    #: then nodes with faults, and advance notices least.
    weight: float
    #: What is wrong and where, in a few words, with `{id}` of the subject or `{domain}`.
    title: str
    #: Title of a group of such items, with `{count}` and `{domain}`. Empty: they are never grouped, and their
    #: source limits their number.
    group: str
    #: Arguments of `souverixctl` that show the members of a group, with `{domain}`.
    group_step: str = "get nodes --domain {domain}"
    #: False: no event records when the problem began. Then `since` is when this process first saw it, and a mark counts
    #: until it is withdrawn.
    dated: bool = True
    #: False: one controller observes it, so other controllers and past times do not have it.
    from_log: bool = True
    #: True: it is unknown while the controller of the item's domain is unreachable.
    needs_link: bool = False
    #: True: it arises because news is missing. So it is also unknown between two periodic syncs of that controller.
    by_timeout: bool = False

    @property
    def name(self) -> str:
        """The kind as users write it, such as "node-drift"."""
        return KIND_NAMES[self.number]

    def __repr__(self) -> str:
        return f"<{self.name}>"


class Cause(NamedTuple):
    """Identifies an item."""

    kind: AttentionKind
    domain: str
    subject: str


@dataclass(frozen=True, slots=True)
class Condition:
    """A problem that exists now."""

    kind: AttentionKind
    domain: str
    subject: str
    severity: Severity
    since_ms: int
    #: Describes the cause. Contains no ages, because these would change all the time.
    message: str
    #: A command line for the next step.
    next_step: str
    #: How far the limit is exceeded, as a factor from 1.
    extent: float = 1.0
    #: Number of affected nodes.
    nodes: int = 0
    #: For a node that is away: the relay through which it was connected, as "nodes/{id}". Empty: none.
    relay: str = ""
    #: The id for the title, if that of the subject tells people nothing.
    about: str = ""

    @property
    def cause(self) -> Cause:
        """What identifies this condition."""
        return Cause(self.kind, self.domain, self.subject)


class CheckResult(NamedTuple):
    """The problems of one source, and when to check it again even if nothing is written."""

    conditions: tuple[Condition, ...] = ()
    requeue_at_ms: int | None = None


def item_id(cause: Cause) -> str:
    """Returns the id of an item. It is the same at every controller, and marks in the log refer to it."""
    constant = cause.kind.name.upper().replace("-", "_")
    text = "\0".join((constant, cause.domain, cause.subject))
    return hashlib.sha256(text.encode()).hexdigest()[:ID_DIGITS]
