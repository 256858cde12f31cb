"""Names of streams, events and keys.

They are named tuples, not dataclasses, because they are dictionary keys on the hot path and hash at C speed.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple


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


class Key(NamedTuple):
    """What a write replaces: one aspect of one subject in the stream's domain. No stream writes to another domain."""

    domain: str
    subject: str
    aspect: str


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
