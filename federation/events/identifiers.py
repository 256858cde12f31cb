"""Identifiers for streams, events and keys.

They are named tuples rather than dataclasses because they are dictionary keys on the hot path, and tuples hash in C.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from federation.errors import NotFound
from souverix.internal.v1 import aspect_pb2, event_pb2


class Lane(enum.IntEnum):
    """An event category with its own streams. The values match the wire format."""

    CONTROL = 1
    STATE = 2
    TELEMETRY = 3
    AUDIT = 4
    #: Stays in its writer's log. Peers neither receive its events nor learn its positions.
    LOCAL = 5


#: Lanes by their number on the wire.
LANES = {int(lane): lane for lane in Lane}


class Origin(NamedTuple):
    """The writer of a stream: a controller and the incarnation of its log."""

    controller: str
    incarnation: str


class StreamId(NamedTuple):
    """Identifies a stream: the events of one domain, origin and lane, numbered consecutively from 1."""

    domain: str
    origin: Origin
    lane: Lane


class Dot(NamedTuple):
    """Identifies an event among the writes to a key, by its origin and sequence number."""

    origin: Origin
    sequence: int


class Aspect[B = Any](str):
    """An event type. The constants in `federation.events.aspects` are generated from `Event.body`.

    `B` is the body message type of the aspect's events. Omit it to accept any aspect.
    An aspect compares equal to its name, which is how snapshots and the API refer to it.
    """

    __slots__ = ("backlog_kind", "contested", "grow_only", "lane", "message", "options")

    message: type[B]
    #: The options declared in event.proto. The attributes below cache the options that hot paths read.
    options: aspect_pb2.AspectOptions
    lane: Lane
    #: True if concurrent values are reported to operators as a conflict.
    contested: bool
    #: True if no write supersedes another, so that a key keeps all its values.
    grow_only: bool
    #: The category under which sync debt reports these events: message, config, policy or version.
    backlog_kind: str

    def __new__(cls, name: str, message: type[B], options: aspect_pb2.AspectOptions) -> Aspect[B]:
        """Creates an aspect. Raises `ValueError` if `options` does not specify a lane."""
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
        """Creates the aspect declared by the `Event.body` field called `name`."""
        options: Any = event_pb2.Event.DESCRIPTOR.fields_by_name[name].GetOptions()
        return cls(name, message, options.Extensions[aspect_pb2.aspect])

    def read(self, reader: _ValueReader, domain: str, subject: str) -> B | None:
        """Returns the subject's current value for this aspect, or None if it was never written."""
        winner = reader.winner(as_key((domain, subject, self)))
        return winner.body() if winner is not None else None

    def require(self, reader: _ValueReader, domain: str, subject: str) -> B:
        """Like `read`, but raises `NotFound` if there is no value."""
        return Key(domain, subject, self).require(reader)


class Key[B = Any](NamedTuple):
    """The unit that a write replaces: one aspect of one subject. A stream writes only keys in its own domain."""

    domain: str
    subject: str
    aspect: Aspect[B]

    def read(self, reader: _ValueReader) -> B | None:
        """Returns the current value of the key, or None if it was never written."""
        winner = reader.winner(self)
        return winner.body() if winner is not None else None

    def require(self, reader: _ValueReader) -> B:
        """Like `read`, but raises `NotFound` if there is no value."""
        value = self.read(reader)
        if value is None:
            raise NotFound(f"{self.aspect} of {self.subject} not found in domain {self.domain}", subject=self.subject)
        return value


class _HasBody(Protocol):
    def body(self) -> Any: ...


class _ValueReader(Protocol):
    """A source of current values: the state, a proposal or a point-in-time view."""

    def winner(self, key: Key) -> _HasBody | None: ...


#: Fast constructors that take a tuple of fields. The generated named tuple constructor runs in Python, and would
#: account for a tenth of the time spent decoding an event.
as_dot: Callable[[tuple[Any, ...]], Dot] = partial(tuple.__new__, Dot)
as_key: Callable[[tuple[Any, ...]], Key] = partial(tuple.__new__, Key)


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies a writer: a controller, the domain it serves, and the incarnation of its log."""

    controller: str
    domain: str
    incarnation: str

    @property
    def origin(self) -> Origin:
        """The origin of this writer's streams."""
        return Origin(self.controller, self.incarnation)


def get_controller_id_for_domain(domain: str) -> str:
    """Returns the controller ID to assign to a new domain."""
    return f"{domain}-control"
