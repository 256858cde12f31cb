"""The effects that a sync session returns to its driver for execution."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from federation.events.identifiers import StreamId
from federation.state.backlog_holds import BacklogHolds
from federation.sync.fork_search import PeerPosition
from federation.sync.outbox import ReadLog
from souverix.internal.v1 import event_pb2, sync_pb2


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame with `Transport.put`. Backlog frames have lower priority."""

    frame: sync_pb2.Frame
    is_backlog: bool = False


@dataclass(frozen=True, slots=True)
class Ingest:
    """Propose the batches to the log, then call `SyncSession.on_ingested`."""

    batches: Sequence[event_pb2.EventBatch]
    size: int
    #: The holds to pass to `start_holds` in the same proposal.
    holds: BacklogHolds = ()


@dataclass(frozen=True, slots=True)
class EndHolds:
    """Propose `end_holds` with `SyncSession.held_links`, read when the proposal is drafted."""


@dataclass(frozen=True, slots=True)
class Compare:
    """Run `fork_search.compare` on the peer's positions, then call `SyncSession.on_compared` if nothing forked."""

    positions: Sequence[PeerPosition]


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """Reports that the streams are durable at `domain` up to `positions`."""

    domain: str
    positions: Mapping[StreamId, int]


@dataclass(frozen=True, slots=True)
class Deliver:
    """Handle a frame that the session does not interpret, such as a forwarded request, chunk or fork query."""

    frame: sync_pb2.Frame


@dataclass(frozen=True, slots=True)
class Live:
    """Reports that the logs have been compared and event streaming has started."""


@dataclass(frozen=True, slots=True)
class Close:
    """Close the session."""

    reason: int
    message: str
    retry_after_ms: int = 0


Effect = Send | ReadLog | Ingest | EndHolds | Compare | Acknowledged | Deliver | Live | Close


def send_effects(frames: Iterable[sync_pb2.Frame]) -> list[Effect]:
    """Wraps each frame in a `Send` effect."""
    return [Send(frame) for frame in frames]
