"""Names of streams, events and keys.

They are named tuples, not dataclasses, because they are dictionary keys on the hot path and hash at C speed.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, NamedTuple, Protocol

from typing_extensions import TypeVar

from federation.errors import NotFound
from souverix.internal.v1 import aspect_pb2, event_pb2


class Lane(enum.IntEnum):
    """The part of a domain's history to which an event belongs. The numbers are those of the wire format."""

    CONTROL = 1
    STATE = 2
    TELEMETRY = 3
    AUDIT = 4


#: Lanes by their number on the wire.
LANES = {int(lane): lane for lane in Lane}


class Origin(NamedTuple):
    """A writer of streams: a controller and the incarnation of its log."""

    controller: str
    incarnation: int


class StreamId(NamedTuple):
    """The events of one domain, origin and lane, numbered from 1 without gaps."""

    domain: str
    origin: Origin
    lane: Lane


class Dot(NamedTuple):
    """The id of one event among the writes of a key: its origin and its number in the stream."""

    origin: Origin
    sequence: int


#: The message that is the body of an aspect's events. Without it, a type stands for any aspect.
B = TypeVar("B", default=Any)


class Aspect(str, Generic[B]):
    """A kind of event. `federation.events.aspects` has one constant for each, generated from `Event.body`.

    An aspect equals its name, which is how snapshots and the API refer to it.
    """

    __slots__ = ("backlog_kind", "contested", "grow_only", "lane", "message", "options")

    message: type[B]
    #: The declaration. The attributes below repeat the parts that the hot paths read.
    options: aspect_pb2.AspectOptions
    lane: Lane
    #: True if concurrent values are a conflict for operators.
    contested: bool
    #: True if no write supersedes another, so that a key keeps all its values.
    grow_only: bool
    #: What the replication lag counts it as: message, config, policy or version.
    backlog_kind: str

    def __new__(cls, name: str, message: type[B], options: aspect_pb2.AspectOptions) -> Aspect[B]:
        """Raises `ValueError` if the options name no lane."""
        aspect = super().__new__(cls, name)
        aspect.message, aspect.options = message, options
        aspect.lane = Lane(options.lane)
        aspect.grow_only = options.merge == aspect_pb2.MERGE_BY_UNION
        aspect.contested = options.merge != aspect_pb2.MERGE_SILENTLY and not aspect.grow_only
        backlog_kind = aspect_pb2.BacklogKind.Name(options.backlog)
        aspect.backlog_kind = backlog_kind.removeprefix("BACKLOG_KIND_").lower()
        return aspect

    def __deepcopy__(self, memo: object) -> Aspect[B]:
        return self

    @classmethod
    def declared(cls, name: str, message: type[B]) -> Aspect[B]:
        """Returns the aspect that a field of `Event.body` declares."""
        options: Any = event_pb2.Event.DESCRIPTOR.fields_by_name[name].GetOptions()
        return cls(name, message, options.Extensions[aspect_pb2.aspect])

    def read(self, facts: _Facts, domain: str, subject: str) -> B | None:
        """Returns the current value of this aspect of a subject, or None if it was never written."""
        winner = facts.winner(as_key((domain, subject, self)))
        return winner.body() if winner is not None else None

    def require(self, facts: _Facts, domain: str, subject: str) -> B:
        """Like `read`, for a value that must be there. Raises `NotFound` if it is not."""
        return Key(domain, subject, self).require(facts)


class Key(NamedTuple, Generic[B]):
    """What a write replaces: one aspect of one subject in the stream's domain. No stream writes to another domain."""

    domain: str
    subject: str
    aspect: Aspect[B]

    def read(self, facts: _Facts) -> B | None:
        """Returns the current value of the key, or None if it was never written."""
        winner = facts.winner(self)
        return winner.body() if winner is not None else None

    def require(self, facts: _Facts) -> B:
        """Like `read`, for a value that must be there. Raises `NotFound` if it is not."""
        value = self.read(facts)
        if value is None:
            raise NotFound(
                f"no {self.aspect} of {self.subject} in {self.domain} is known here",
                subject=self.subject,
            )
        return value


class _Written(Protocol):
    def body(self) -> Any: ...


class _Facts(Protocol):
    """A state, a proposal, or the facts of a past time."""

    def winner(self, key: Key) -> _Written | None: ...


#: Build a name from a tuple of its parts. The named tuple's own constructor is Python code and slower: it costs a tenth
#: of the time to decode an event.
as_dot: Callable[[tuple[Any, ...]], Dot] = partial(tuple.__new__, Dot)
as_key: Callable[[tuple[Any, ...]], Key] = partial(tuple.__new__, Key)

#: Ids of nodes, domains, policies and controllers are DNS labels, so that they fit into host names and SPIFFE paths.
ID_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def is_valid_id(text: str) -> bool:
    """Tells whether `text` may name a node, a domain, a policy or a controller."""
    return ID_PATTERN.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies a writer: a controller, the domain it serves, and the incarnation of its log."""

    controller: str
    domain: str
    incarnation: int

    @property
    def origin(self) -> Origin:
        """The origin of this writer's streams."""
        return Origin(self.controller, self.incarnation)


def controller_id_of(domain: str) -> str:
    """Returns the id that the controller of a new domain gets."""
    return f"{domain}-control"
