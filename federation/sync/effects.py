"""The effects that a sync session returns to its driver for execution."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from federation.events.identifiers import StreamId
from federation.sync.fork_search import PeerPosition
from federation.sync.outbox import LogReading
from souverix.internal.v1 import event_pb2, sync_pb2


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame (`Transport.put`). Others may overtake the frames of a backlog."""

    frame: sync_pb2.Frame
    is_backlog: bool = False


@dataclass(frozen=True, slots=True)
class Ingest:
    """Propose runs to the log, then call `Session.ingested`."""

    runs: Sequence[event_pb2.Run]
    size: int


@dataclass(frozen=True, slots=True)
class Compare:
    """Compare the peer's positions (`fork_search.compare`), then call `Session.compared` if no repair is needed."""

    positions: Sequence[PeerPosition]


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """Events are now known to be durable at a domain."""

    domain: str
    positions: Mapping[StreamId, int]


@dataclass(frozen=True, slots=True)
class Deliver:
    """A frame for the driver: forwarded requests, chunks, or the search for a fork."""

    frame: sync_pb2.Frame


@dataclass(frozen=True, slots=True)
class Live:
    """Both sides know what the other one holds. Events flow from now on."""


@dataclass(frozen=True, slots=True)
class Close:
    """End the session."""

    reason: int
    message: str
    retry_after_ms: int = 0


Effect = Send | LogReading | Ingest | Compare | Acknowledged | Deliver | Live | Close


def sends(frames: Iterable[sync_pb2.Frame]) -> list[Effect]:
    """Returns the effects that send some frames."""
    return [Send(frame) for frame in frames]
