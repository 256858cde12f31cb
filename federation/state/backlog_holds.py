"""Backlog holds, which mark the events that arrived with an incomplete sync backlog or bundle.

Invariant: an upstream event that the parent had when a session or export began is *held* from the commit that stores
it until the rest of that backlog is stored too. The rest may withdraw it, so nodes must not act on it. The event
applies to the state like any other (`controller/fleet/assignment/backlog_holds.py` decides what waits).

For example, a zone has the root's stream up to event 10, and the root has 50. Event 12 is a command, and 40 cancels it:

    contact                           holds afterwards  held events
    The first delivers up to 20.      11-50             11-20
    The root writes up to 70.
    The second delivers up to 45.     11-50, 21-70      11-45
    The third delivers up to 60.      21-70, 46-70      21-60

The first hold ends although the zone is still behind, so a link that is never in sync still releases its events.

Holds are stored in commits, not in events. They survive failovers and restores, and need no signing key. This design is
specific to Souverix.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from federation.events.codec import Write, stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from souverix.internal.v1 import records_pb2

#: Maximum number of holds for one link. A further hold extends the newest one.
MAX_HOLDS_PER_LINK: Final = 8

#: Maximum number of links with holds. Only a misbehaving parent announces more links than the tree has levels.
MAX_LINKS: Final = 8

#: Maximum encoded size of one link's holds, which must fit in a commit. It is enough for about 2,000 streams.
MAX_BYTES_PER_LINK: Final = 96 * 1024

#: The encoded size of a span, apart from the names in its stream ID.
_SPAN_OVERHEAD_BYTES: Final = 26

#: Returns the sequence number of the last event that a controller has in a stream, or 0.
GetPosition = Callable[[StreamId], int]


@dataclass(frozen=True)
class BacklogHold:
    """The events of one backlog. `records_pb2.BacklogHold` describes the fields."""

    link: str
    start_hlc: int
    spans: Mapping[StreamId, range]
    awaits_volumes: bool = False
    lag_hlc: int = 0

    def __hash__(self) -> int:
        return hash((self.link, self.start_hlc))

    @property
    def parent_hlc(self) -> int:
        """When the backlog began, by the clock that also dates the parent's bundles."""
        return self.start_hlc + self.lag_hlc

    def covers(self, domain: str, write: Write) -> bool:
        """Returns whether a write in `domain` is part of the backlog, or edits a value that is, and may repeat it."""
        return any(
            sequence in self.spans.get(StreamId(domain, origin, write.aspect.lane), ())
            for origin, sequence in (write.dot, *write.context)
        )

    def is_complete(self, get_position: GetPosition) -> bool:
        """Returns whether a controller with the given positions has the whole backlog."""
        return not self.awaits_volumes and all(get_position(stream) >= span[-1] for stream, span in self.spans.items())

    def restrict(self, is_included: Callable[[StreamId], bool]) -> BacklogHold:
        """Returns the hold for only some of its streams."""
        return replace(self, spans={stream: span for stream, span in self.spans.items() if is_included(stream)})

    def after(self, get_position: GetPosition) -> BacklogHold:
        """Returns the hold without the events that a controller already has."""
        spans = {
            stream: range(max(span.start, get_position(stream) + 1), span.stop) for stream, span in self.spans.items()
        }
        return replace(self, spans={stream: span for stream, span in spans.items() if span})


#: A controller's holds, oldest first.
BacklogHolds = tuple[BacklogHold, ...]


def add_hold(holds: BacklogHolds, new_hold: BacklogHold) -> BacklogHolds:
    """Returns `holds` with another hold, unless that is empty or already contained in one of them."""
    earlier = [hold for hold in holds if hold.link == new_hold.link]
    if not new_hold.spans or any(_extend(hold, new_hold) == hold for hold in earlier):
        return holds
    if not earlier:
        has_room = len({hold.link for hold in holds}) < MAX_LINKS
        return (*holds, _truncate(new_hold, MAX_BYTES_PER_LINK)) if has_room else holds
    free_bytes = MAX_BYTES_PER_LINK - sum(map(_estimate_bytes, earlier))
    if len(earlier) < MAX_HOLDS_PER_LINK and _estimate_bytes(new_hold) <= free_bytes:
        return (*holds, new_hold)
    extended = _truncate(_extend(earlier[-1], new_hold), free_bytes + _estimate_bytes(earlier[-1]))
    # Neither a lift nor a bundle that precedes the new backlog may release it.
    start_hlc, parent_hlc = max(extended.start_hlc, new_hold.start_hlc), max(extended.parent_hlc, new_hold.parent_hlc)
    extended = replace(extended, start_hlc=start_hlc, lag_hlc=parent_hlc - start_hlc)
    return tuple(extended if hold is earlier[-1] else hold for hold in holds)


def count_missing_events(holds: BacklogHolds, get_position: GetPosition) -> int:
    """Counts the events that a controller with the given positions lacks to complete all of `holds`."""
    targets: dict[StreamId, int] = {}
    for hold in holds:
        for stream, span in hold.spans.items():
            targets[stream] = max(targets.get(stream, 0), span[-1])
    return sum(max(0, target - get_position(stream)) for stream, target in targets.items())


def holds_to_message(holds: Iterable[BacklogHold]) -> records_pb2.BacklogHolds:
    """Encodes holds."""
    message = records_pb2.BacklogHolds()
    for hold in holds:
        entry = message.holds.add(
            link=hold.link, start_hlc=hold.start_hlc, awaits_volumes=hold.awaits_volumes, lag_hlc=hold.lag_hlc
        )
        for stream, span in hold.spans.items():
            entry.spans.add(stream=stream_to_message(stream), first_sequence=span[0], last_sequence=span[-1])
    return message


def holds_from_message(message: records_pb2.BacklogHolds) -> BacklogHolds:
    """Decodes holds. Raises `InvalidWrite` if a stream ID is malformed."""
    return tuple(
        BacklogHold(
            entry.link,
            entry.start_hlc,
            {
                stream_from_message(span.stream): range(span.first_sequence, span.last_sequence + 1)
                for span in entry.spans
                if span.first_sequence <= span.last_sequence
            },
            entry.awaits_volumes,
            entry.lag_hlc,
        )
        for entry in message.holds
    )


def _extend(hold: BacklogHold, other: BacklogHold) -> BacklogHold:
    spans = dict(hold.spans)
    for stream, span in other.spans.items():
        old_span = spans.get(stream, span)
        spans[stream] = range(min(span.start, old_span.start), max(span.stop, old_span.stop))
    return replace(hold, spans=spans, awaits_volumes=hold.awaits_volumes or other.awaits_volumes)


def _truncate(hold: BacklogHold, max_bytes: int) -> BacklogHold:
    """Returns the hold with as many of its first streams as fit into `max_bytes`."""
    spans = {}
    for stream, span in hold.spans.items():
        if (max_bytes := max_bytes - _estimate_span_bytes(stream)) < 0:
            break
        spans[stream] = span
    return replace(hold, spans=spans)


def _estimate_bytes(hold: BacklogHold) -> int:
    return sum(map(_estimate_span_bytes, hold.spans))


def _estimate_span_bytes(stream: StreamId) -> int:
    return len(stream.domain) + sum(map(len, stream.origin)) + _SPAN_OVERHEAD_BYTES
