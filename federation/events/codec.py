"""Decodes serialized events into `Write` tuples, and encodes new events.

The bytes of a received event are never modified, because hashes and signatures cover them.
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from typing import Any, Final, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.aspects import DECLARED
from federation.events.causality import EMPTY_CONTEXT, CausalContext
from federation.events.identifiers import LANES, Aspect, Dot, Lane, Origin, StreamId, as_dot
from federation.events.incarnations import is_valid_incarnation
from federation.events.invalid_values import remove_invalid
from souverix.internal.v1 import aspect_pb2, event_pb2
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import stream_pb2

Term = tuple[int, ...]


#: Number of cached stream IDs. Every batch and acknowledgement carries a stream ID.
STREAM_ID_CACHE_SIZE: Final = 16_384

#: Number of cached validation results. This covers a few thousand nodes in about 4 MiB.
VALIDATION_CACHE_SIZE: Final = 65_536


def _placeholder_aspect(name: str, lane: stream_pb2.Lane, retention: aspect_pb2.Retention) -> Aspect:
    options = aspect_pb2.AspectOptions(
        lane=lane,
        backlog=aspect_pb2.BACKLOG_KIND_MESSAGE,
        merge=aspect_pb2.MERGE_SILENTLY,
        owner=aspect_pb2.OWNER_DOMAIN,
        retention=retention,
    )
    return Aspect(name, Empty, options)


#: Placeholder aspects, by lane, for event types introduced by a later release. Such events are merged, stored and
#: forwarded so that nothing is lost, but have no other effect. The audit lane needs no placeholder because its events
#: are not merged.
UNKNOWN_ASPECTS: Final = {
    aspect.lane: aspect
    for aspect in (
        _placeholder_aspect("unknown_control", stream_pb2.LANE_CONTROL, aspect_pb2.RETENTION_UNSPECIFIED),
        _placeholder_aspect("unknown_state", stream_pb2.LANE_STATE, aspect_pb2.RETENTION_STATE),
        _placeholder_aspect("unknown_telemetry", stream_pb2.LANE_TELEMETRY, aspect_pb2.RETENTION_REPORTS),
        _placeholder_aspect("unknown_local", stream_pb2.LANE_LOCAL, aspect_pb2.RETENTION_REPORTS),
    )
}

#: All aspects by name, in event.proto order, followed by `UNKNOWN_ASPECTS`.
ASPECTS: Final[dict[str, Aspect]] = {str(aspect): aspect for aspect in (*DECLARED, *UNKNOWN_ASPECTS.values())}

#: Aspects whose conflicts follow the domain's conflict strategy.
STRATEGY_ASPECTS: Final = frozenset(
    aspect for aspect in DECLARED if aspect.options.merge == aspect_pb2.MERGE_BY_STRATEGY
)

BACKLOG_KINDS: Final = ("message", "config", "policy", "version")


class Write[B = Any](NamedTuple):
    """A decoded event. It is a tuple for speed, because replaying a backlog creates over 100,000 per second."""

    origin: Origin
    sequence: int
    hlc: int
    subject: str
    aspect: Aspect[B]
    context: CausalContext
    term: Term
    request_id: str
    principal: str
    unconfirmed: bool
    resolves: CausalContext
    raw: bytes
    #: Digest of the originating request's method and content, or empty if the write did not come from a request.
    request_digest: bytes = b""
    #: True if the event carries overruled changes, so that its key has an open conflict (see `federation.fields.join`).
    has_overruled: bool = False

    @property
    def dot(self) -> Dot:
        """The origin and sequence number, which identify this write among the writes to its key."""
        return Dot(self.origin, self.sequence)

    @property
    def last_write_wins(self) -> bool:
        """Whether the write was made under the last-write-wins strategy. Decoded on demand, for ranking only."""
        return self.aspect in STRATEGY_ASPECTS and self.event().last_write_wins

    @property
    def by_non_master(self) -> bool:
        """Whether a controller other than the master-of-record made this write under the last-write-wins strategy."""
        return self.last_write_wins and self.event().by_non_master

    def event(self) -> event_pb2.Event:
        """Parses and returns the full event message."""
        return event_pb2.Event.FromString(self.raw)

    def body(self) -> B:
        """Returns the event's body message, with invalid values removed."""
        body: Any = getattr(_parse(self.raw), self.aspect)
        event_hash = hash(self.raw)
        if event_hash not in _valid_events and not remove_invalid(body):
            _remember_valid(event_hash)
        return body  # type: ignore[no-any-return]

    def unchecked_body(self) -> B:
        """Like `body`, but ten times faster because it skips validation. The caller must check any value it uses."""
        return getattr(_parse(self.raw), self.aspect)  # type: ignore[no-any-return]

    def body_as[Body](self, aspect: Aspect[Body]) -> Body:
        """Like `body`, but typed for `aspect`. Raises `TypeError` if the write has a different aspect."""
        if self.aspect != aspect:
            raise TypeError(f"cannot read a {self.aspect} write as {aspect}")
        return self.body()  # type: ignore[return-value]


#: Hashes of events known to contain no invalid values. Most events are read several times, and validation costs more
#: than parsing. The 64-bit hash is keyed with a per-process secret.
_valid_events: Final[set[int]] = set()


def _remember_valid(event_hash: int) -> None:
    if len(_valid_events) >= VALIDATION_CACHE_SIZE:
        _valid_events.clear()
    _valid_events.add(event_hash)


_parse = event_pb2.Event.FromString
_parse_batch = event_pb2.BatchEvents.FromString
_parse_rare_fields = event_pb2.BatchRareFields.FromString
_new: Final[Callable[[type, tuple[Any, ...]], Any]] = tuple.__new__

#: The aspects of each lane, by name.
_ASPECTS_BY_LANE: Final[dict[Lane, dict[str | None, Aspect]]] = {
    lane: {name: aspect for name, aspect in ASPECTS.items() if aspect.lane is lane} for lane in Lane
}

#: Minimum batch length for bulk decoding. Shorter batches are faster to decode one event at a time.
MIN_BULK_DECODE_EVENTS: Final = 4

#: Fast `Write` constructor that takes a tuple of all fields in order.
as_write: Final[Callable[[tuple[Any, ...]], Write]] = functools.partial(tuple.__new__, Write)


class EventDecoder:
    """Decodes events from any stream, interning `Origin` objects to save memory."""

    def __init__(self) -> None:
        self._origins: dict[tuple[str, str], Origin] = {}

    def decode(self, stream: StreamId, sequence: int, raw: bytes) -> Write | None:
        """Decodes one event. Returns None for a pruned event, or for an unknown event type in the audit lane.

        Raises:
            InvalidWrite: If the bytes are not an event, or the event's aspect belongs in another lane.
        """
        try:
            event = _parse(raw)
        except DecodeError as error:
            raise InvalidWrite(f"event {sequence} of {stream} is not a valid Event message") from error
        aspect = get_event_aspect(stream, event)
        return None if aspect is None else self._build_write(stream.origin, sequence, event, aspect, raw)

    def decode_batch(
        self, stream: StreamId, batch: event_pb2.EventBatch, events: Sequence[bytes]
    ) -> list[Write | None]:
        """Like `decode`, but decodes a whole batch in one pass, which is three times faster per event."""
        first_sequence = batch.first_sequence
        if len(events) < MIN_BULK_DECODE_EVENTS:
            return [
                self.decode(stream, sequence, encoded_event)
                for sequence, encoded_event in enumerate(events, first_sequence)
            ]
        data = batch.SerializeToString()
        try:
            parsed_events = _parse_batch(data).events[:]
            # Reading a field costs as much as building the write, so skip the fields that no event in the batch sets.
            rare_fields = _parse_rare_fields(data).events
        except DecodeError:
            # An event is invalid or at the maximum nesting depth. Fall back to decoding one event at a time.
            return [
                self.decode(stream, sequence, encoded_event)
                for sequence, encoded_event in enumerate(events, first_sequence)
            ]
        origin, lane_aspects = stream.origin, _ASPECTS_BY_LANE[stream.lane]
        has_context, has_request = (
            bool(rare_fields.context),
            bool(rare_fields.request_id or rare_fields.request_digest),
        )
        can_use_fast_path = not (rare_fields.resolves or rare_fields.unconfirmed or rare_fields.has_overruled)
        writes: list[Write | None] = []
        term: Term = ()
        term_list: list[int] = []
        for sequence, event, encoded_event in zip(count(first_sequence), parsed_events, events, strict=False):
            aspect = lane_aspects.get(event.WhichOneof("body"))
            if aspect is None or not can_use_fast_path or (has_context and event.context):
                aspect = get_event_aspect(stream, event)
                writes.append(self._build_write(origin, sequence, event, aspect, encoded_event) if aspect else None)
                continue
            if event.term != term_list:
                term_list = event.term[:]
                term = tuple(term_list)
            own_previous_sequence = event.own_seen
            fields = (
                origin,
                sequence,
                event.hlc,
                event.subject,
                aspect,
                (_new(Dot, (origin, own_previous_sequence)),) if own_previous_sequence else EMPTY_CONTEXT,
                term,
                event.request_id if has_request else "",
                event.principal,
                False,
                EMPTY_CONTEXT,
                encoded_event,
                event.request_digest if has_request else b"",
                False,
            )
            writes.append(_new(Write, fields))
        return writes

    def decode_stored(self, origin: Origin, sequence: int, raw: bytes, lane: int = 0) -> Write | None:
        """Like `decode`, for an event that was already applied. `lane` is needed only for an unknown event type."""
        event = _parse(raw)
        name = event.WhichOneof("body")
        aspect = ASPECTS[name] if name else UNKNOWN_ASPECTS.get(LANES.get(lane, Lane.AUDIT))
        return self._build_write(origin, sequence, event, aspect, raw) if aspect else None

    def intern_origin(self, controller: str, incarnation: str) -> Origin:
        """Returns the interned `Origin` for a controller and incarnation."""
        name = (controller, incarnation)
        interned = self._origins.get(name)
        if interned is None:
            interned = self._origins[name] = Origin(*name)
        return interned

    def _build_write(self, origin: Origin, sequence: int, event: event_pb2.Event, aspect: Aspect, raw: bytes) -> Write:
        other_dots, own_previous_sequence, resolves = event.context, event.own_seen, event.resolves
        context = self._decode_dots(other_dots) if other_dots else EMPTY_CONTEXT
        if own_previous_sequence:
            own_dot = as_dot((origin, own_previous_sequence))
            context = tuple(sorted((*context, own_dot))) if context else (own_dot,)
        return as_write(
            (
                origin,
                sequence,
                event.hlc,
                event.subject,
                aspect,
                context,
                tuple(event.term[:]),
                event.request_id,
                event.principal,
                event.unconfirmed,
                self._decode_dots(resolves) if resolves else EMPTY_CONTEXT,
                raw,
                event.request_digest,
                event.has_overruled,
            )
        )

    def _decode_dots(self, messages: Any) -> CausalContext:
        origins = self._origins
        dots = []
        for message in messages:
            name = (message.controller, message.incarnation)
            origin = origins.get(name)
            if origin is None:
                origin = origins[name] = Origin(*name)
            dots.append(as_dot((origin, message.sequence)))
        return tuple(dots)


def aspect_by_name(name: str) -> Aspect:
    """Looks up an aspect by name. An unknown name, such as one from a later release, gets an inert placeholder."""
    return ASPECTS.get(name) or _placeholder_aspect(name, stream_pb2.LANE_STATE, aspect_pb2.RETENTION_STATE)


def get_event_aspect(stream: StreamId, event: event_pb2.Event) -> Aspect | None:
    """Returns an event's aspect, or None for a pruned event or an unknown event type in the audit lane.

    Raises:
        InvalidWrite: If the aspect belongs in another lane.
    """
    name = event.WhichOneof("body")
    if name is None:
        # The placeholder of a pruned event (see `federation.storage.retention`) has no subject.
        return UNKNOWN_ASPECTS.get(stream.lane) if event.subject else None
    aspect = ASPECTS[name]
    if aspect.lane is not stream.lane:
        raise InvalidWrite(f"aspect {aspect} belongs in lane {aspect.lane.name}, not {stream.lane.name}")
    return aspect


def encode_event(
    origin: Origin,
    subject: str,
    aspect: Aspect,
    body: Any,
    *,
    hlc: int,
    context: CausalContext,
    term: Term,
    request_id: str,
    principal: str,
    unconfirmed: bool,
    resolves: CausalContext,
    report: tuple[str, int, int] | None,
    moved_from: event_pb2.MovedFrom | None,
    request_digest: bytes = b"",
    deletes: CausalContext | None = None,
    last_write_wins: bool = False,
    is_master: bool = True,
    provenance: event_pb2.Provenance | None = None,
    reason: str = "",
    subtree_target_counts: Sequence[int] = (),
    stamps: event_pb2.FieldStamps | None = None,
    has_overruled: bool = False,
) -> bytes:
    """Serializes a new event. The arguments correspond to the fields of `Event`.

    Pass `deletes` only for a deletion. The body is serialized separately and appended, which avoids a copy.
    """
    header = event_pb2.Event(hlc=hlc, subject=subject, term=term, principal=principal)
    _set_context(header, origin, context)
    if request_id:
        header.request_id = request_id
        header.request_digest = request_digest
    if unconfirmed:
        header.unconfirmed = True
    if resolves:
        header.resolves.extend(dot_to_message(dot) for dot in resolves)
    if last_write_wins:
        header.last_write_wins = True
        header.by_non_master = unconfirmed or not is_master
    if deletes is not None:
        header.deletes.extend(dot_to_message(dot) for dot in deletes)
    if report is not None:
        header.report_source, header.report_sequence, header.report_paid_until_ms = report
    if moved_from is not None:
        header.moved_from.CopyFrom(moved_from)
    if provenance is not None:
        header.provenance.CopyFrom(provenance)
    if reason:
        header.reason = reason
    if subtree_target_counts:
        header.subtree_target_counts.extend(subtree_target_counts)
    if stamps is not None:
        header.stamps.CopyFrom(stamps)
        header.has_overruled = has_overruled
    # The default order of map entries differs between processes, which would make simulations irreproducible.
    prefix: bytes = header.SerializeToString(deterministic=True)
    # Only control values have digests that other controllers recompute, and reports are on the hot path.
    value = serialize_canonical(body) if aspect.lane is Lane.CONTROL else body.SerializeToString(deterministic=True)
    return b"".join((prefix, BODY_TAGS[aspect], _encode_varint(len(value)), value))


def with_context(raw: bytes, origin: Origin, context: CausalContext, resolves: CausalContext) -> bytes:
    """Re-encodes an event for a new origin, replacing its causal context and its `resolves` list."""
    event = _parse(raw)
    del event.context[:]
    del event.resolves[:]
    event.own_seen = 0
    if event.stamps.follows_merge:
        event.stamps.follows_merge = False
    _set_context(event, origin, context)
    event.resolves.extend(dot_to_message(dot) for dot in resolves)
    return serialize_canonical(event)


def with_audit_timestamp(write: Write, audit_hlc: int) -> Write:
    """Returns a copy of an uncommitted write that refers to its audit entry by timestamp.

    Protobuf merges concatenated messages, so the field can be appended without parsing the event.
    """
    encoded_event = write.raw + event_pb2.Event(audit_hlc=audit_hlc).SerializeToString()
    if hash(write.raw) in _valid_events:
        _remember_valid(hash(encoded_event))  # The body is unchanged, so it needs no second validation.
    return write._replace(raw=encoded_event)


def _set_context(event: event_pb2.Event, origin: Origin, context: CausalContext) -> None:
    for dot in context:
        if dot.origin == origin:
            event.own_seen = dot.sequence
        else:
            event.context.append(dot_to_message(dot))


def _encode_varint(number: int) -> bytes:
    """Encodes a length as a protobuf varint: seven bits per byte, lowest first."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


#: The tag before each body on the wire: field number and wire type.
_LENGTH_DELIMITED: Final = 2
BODY_TAGS: Final = {
    field.name: _encode_varint(field.number << 3 | _LENGTH_DELIMITED)
    for field in event_pb2.Event.DESCRIPTOR.oneofs_by_name["body"].fields
}


def stream_to_message(stream: StreamId) -> stream_pb2.StreamId:
    """Converts a stream ID to its protobuf message."""
    return stream_pb2.StreamId(
        domain=stream.domain,
        controller=stream.origin.controller,
        incarnation=stream.origin.incarnation,
        lane=int(stream.lane),  # type: ignore[arg-type]
    )


def stream_from_message(message: stream_pb2.StreamId) -> StreamId:
    """Converts a protobuf stream ID. Raises `InvalidWrite` if a field is missing or the lane is unknown."""
    return _build_stream_id(message.domain, message.controller, message.incarnation, message.lane)


@functools.lru_cache(STREAM_ID_CACHE_SIZE)
def _build_stream_id(domain: str, controller: str, incarnation: str, lane_number: int) -> StreamId:
    lane = LANES.get(lane_number)
    if lane is None:
        raise InvalidWrite(f"invalid stream ID: unknown lane {lane_number}")
    if not domain or not controller or not is_valid_incarnation(incarnation):
        raise InvalidWrite("invalid stream ID: domain and controller are required, and incarnation must be well formed")
    return StreamId(domain, Origin(controller, incarnation), lane)


def context_from_messages(dots: Iterable[event_pb2.Dot]) -> CausalContext:
    """Converts the protobuf messages of a causal context's dots."""
    return tuple(Dot(Origin(dot.controller, dot.incarnation), dot.sequence) for dot in dots)


def dot_to_message(dot: Dot) -> event_pb2.Dot:
    """Converts a dot to its protobuf message."""
    return event_pb2.Dot(controller=dot.origin.controller, incarnation=dot.origin.incarnation, sequence=dot.sequence)
