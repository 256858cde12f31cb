"""Data types of the attention queue: kinds and conditions. Times are in milliseconds since the epoch."""

import hashlib
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple

from controller.fleet.attention.rules import KIND_NAMES, Severity
from controller.fleet.secret_keys import is_writer_revoked
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import ATTENTION_MARK
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.v1 import attention_pb2

#: Length of an item ID, in hexadecimal digits. 64 bits are enough to avoid collisions.
ID_DIGITS = 16


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class AttentionKind:
    """A kind of attention item. Each kind is declared next to its check in `checks/` or `probes/`."""

    number: attention_pb2.AttentionKind
    _: KW_ONLY
    #: Default weight; 10 is typical. Control plane problems rank highest, followed by untrusted nodes, faulty nodes and
    #: advance warnings.
    weight: float
    #: Short title template. May use `{id}` (the subject's ID) and `{domain}`.
    title: str
    #: Title template for a group item, with `{count}` and `{domain}`. If empty, items are never grouped, and their
    #: source must limit how many there are.
    group_title: str
    #: Template for the `souverixctl` arguments that list a group's members. May use `{domain}`.
    group_next_step: str = "get nodes --domain {domain}"
    #: Whether the event log records when the problem started. If not, `since` is the time this process first saw the
    #: problem, and a mark applies until it is withdrawn.
    has_start_time: bool = True
    #: Whether the kind is derived from the event log. If not, its items exist only on the controller that observes
    #: them, and are absent from point-in-time views.
    from_log: bool = True
    #: Whether items are hidden while their domain's controller is unreachable, because their status is unknown.
    needs_link: bool = False
    #: Whether a probe sees the problem only while its node or peer is connected. The item stays in the meantime.
    needs_connection: bool = False
    #: Whether a probe sees the problem only in rejected calls, which a new leader has yet to receive.
    needs_calls: bool = False
    #: Whether the problem is inferred from a lack of updates. Such items are also hidden between periodic syncs.
    is_timeout_based: bool = False
    #: Whether the problem starts at a deadline, which an air-gapped site may have met since its last bundle.
    starts_at_deadline: bool = False
    #: Whether the kind reports a theft. A revoked controller's marks are ignored, and only an item that exists at the
    #: writing controller can be marked, so the thief cannot acknowledge the item in advance.
    reports_theft: bool = False

    @property
    def name(self) -> str:
        """The user-facing name, such as "node-drift"."""
        return KIND_NAMES[self.number]

    def __repr__(self) -> str:
        return f"<{self.name}>"


class Cause(NamedTuple):
    """The key that uniquely identifies a condition and its attention item."""

    kind: AttentionKind
    domain: str
    subject: str


@dataclass(frozen=True, slots=True)
class Condition:
    """An active problem found by a check or probe."""

    kind: AttentionKind
    domain: str
    subject: str
    severity: Severity
    since_ms: int
    #: Description of the problem. Must not include ages, which would update the item constantly.
    message: str
    #: A suggested command for investigating or fixing the problem.
    next_step: str
    #: The factor by which a threshold is exceeded; at least 1.
    extent: float = 1.0
    #: Number of affected nodes.
    nodes: int = 0
    #: The relay ("nodes/{id}") that an offline node was connected through, if any.
    relay: str = ""
    #: Replaces the subject's ID in the title, for subjects whose ID is meaningless to users.
    about: str = ""
    #: Whether the item stays until the problem is fixed. It can be snoozed, but not acknowledged.
    must_be_fixed: bool = False
    #: Whether only this replica can observe the problem, so that it must tell the others (see `host_problems`).
    is_about_host: bool = False

    @property
    def cause(self) -> Cause:
        """The key that identifies this condition."""
        return Cause(self.kind, self.domain, self.subject)


class CheckResult(NamedTuple):
    """The conditions found for one source, and an optional time at which to check the source again."""

    conditions: tuple[Condition, ...] = ()
    requeue_at_ms: int | None = None


def read_mark(state_view: StateView, condition: Condition, id_: str) -> Write[attention_pb2.AttentionMark] | None:
    """Returns the write that last acknowledged, snoozed or reopened the item `id_`, unless it is untrusted."""
    mark = state_view.winner(Key(condition.domain, f"attention/{id_}", ATTENTION_MARK))
    if mark and condition.kind.reports_theft and is_writer_revoked(committed_state(state_view), mark):
        return None
    return mark


def item_id(cause: Cause) -> str:
    """Derives an item's ID from its cause. The ID must be stable across controllers, because marks refer to it."""
    kind_name = cause.kind.name.upper().replace("-", "_")
    text = "\0".join((kind_name, cause.domain, cause.subject))
    return hashlib.sha256(text.encode()).hexdigest()[:ID_DIGITS]
