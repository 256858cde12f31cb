"""Decodes event bytes into `Write`s and encodes new events.

Bytes of received events are never changed, because hashes and signatures cover them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final, Generic, NamedTuple, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.aspects import DECLARED
from federation.events.causality import EMPTY, Context
from federation.events.identifiers import LANES, Aspect, B, Dot, Lane, Origin, StreamId, as_dot
from federation.events.invalid_values import remove_invalid
from souverix.internal.v1 import aspect_pb2, event_pb2
from souverix.v1 import stream_pb2

Term = tuple[int, ...]

_Body = TypeVar("_Body")

#: Stream names kept between messages, because they come with every run and acknowledgement.
STREAMS_KEPT: Final = 16_384

#: Events that are remembered as valid: those of some thousand nodes, in about 4 MiB.
VALID_EVENTS_KEPT: Final = 65_536


def _unknown(name: str, lane: stream_pb2.Lane, retention: aspect_pb2.Retention) -> Aspect:
    options = aspect_pb2.AspectOptions(
        lane=lane,
        backlog=aspect_pb2.BACKLOG_KIND_MESSAGE,
        merge=aspect_pb2.MERGE_SILENTLY,
        owner=aspect_pb2.OWNER_DOMAIN,
        retention=retention,
    )
    return Aspect(name, Empty, options)


#: Aspects of events whose bodies only later releases know, by lane. They are merged, stored and passed on like others,
#: so that nothing is lost, but have no effect. The audit lane has none: its events are not merged.
UNKNOWN_ASPECTS: Final = {
    aspect.lane: aspect
    for aspect in (
        _unknown("unknown_control", stream_pb2.LANE_CONTROL, aspect_pb2.RETENTION_UNSPECIFIED),
        _unknown("unknown_state", stream_pb2.LANE_STATE, aspect_pb2.RETENTION_STATE),
        _unknown("unknown_telemetry", stream_pb2.LANE_TELEMETRY, aspect_pb2.RETENTION_REPORTS),
    )
}

#: All aspects by name, in the order of event.proto, and then `UNKNOWN_ASPECTS`.
ASPECTS: Final[dict[str, Aspect]] = {
    str(aspect): aspect for aspect in (*DECLARED, *UNKNOWN_ASPECTS.values())
}

#: Aspects whose conflicts follow the domain's conflict strategy.
STRATEGY_ASPECTS: Final = frozenset(
    aspect for aspect in DECLARED if aspect.options.merge == aspect_pb2.MERGE_BY_STRATEGY
)

BACKLOG_KINDS: Final = ("message", "config", "policy", "version")


class Write(NamedTuple, Generic[B]):
    """One event, as the merge sees it. A tuple for speed: a backlog creates hundreds of thousands per second."""

    origin: Origin
    sequence: int
    stamp: int
    subject: str
    aspect: Aspect[B]
    context: Context
    term: Term
    request_id: str
    principal: str
    unconfirmed: bool
    resolves: Context
    raw: bytes
    #: Digest of the method and content of the request that caused the write; empty if there was no request.
    request_digest: bytes = b""

    @property
    def dot(self) -> Dot:
        """The id of the write among the writes of its key."""
        return Dot(self.origin, self.sequence)

    @property
    def last_write_wins(self) -> bool:
        """Whether its writer marked it with that strategy. Only ranks need this, so it is decoded on demand."""
        return self.aspect in STRATEGY_ASPECTS and self.event().last_write_wins

    @property
    def beside_master(self) -> bool:
        """Whether it is marked last-write-wins, and its writer did not claim to be the master-of-record."""
        return self.last_write_wins and self.event().beside_master

    def event(self) -> event_pb2.Event:
        """Returns the whole event."""
        return event_pb2.Event.FromString(self.raw)

    def body(self) -> B:
        """Returns the value: the body message of the aspect, without invalid values."""
        body: Any = getattr(_parse(self.raw), self.aspect)
        known_as = hash(self.raw)
        if known_as not in _valid_events and not remove_invalid(body):
            _remember_valid(known_as)
        return body  # type: ignore[no-any-return]

    def unchecked_body(self) -> B:
        """Like `body`, in a tenth of the time, for a caller that reads only values that it has checked."""
        return getattr(_parse(self.raw), self.aspect)  # type: ignore[no-any-return]

    def body_as(self, aspect: Aspect[_Body]) -> _Body:
        """Like `body`, typed by the aspect that the caller has found. Raises `TypeError` if the write has another."""
        if self.aspect != aspect:
            raise TypeError(f"a write of {self.aspect} is read as {aspect}")
        return self.body()  # type: ignore[return-value]


#: Hashes of events that have no invalid values. Most events are read several times, and a search costs more than
#: parsing. The hash has 64 bits and a key that only this process knows.
_valid_events: Final[set[int]] = set()


def _remember_valid(event_hash: int) -> None:
    if len(_valid_events) >= VALID_EVENTS_KEPT:
        _valid_events.clear()
    _valid_events.add(event_hash)


_parse = event_pb2.Event.FromString
_parse_run = event_pb2.RunEvents.FromString
_parse_rare_fields = event_pb2.RunRareFields.FromString
_new: Final[Callable[[type, tuple[Any, ...]], Any]] = tuple.__new__

#: The aspects of each lane, by name.
_ASPECTS_OF_LANE: Final[dict[Lane, dict[str | None, Aspect]]] = {
    lane: {name: aspect for name, aspect in ASPECTS.items() if aspect.lane is lane} for lane in Lane
}

#: Smallest number of events in a run that are parsed together. For fewer, it costs more than it saves.
MIN_BATCH_DECODE_EVENTS: Final = 4

#: Builds a `Write` from a tuple of its fields, in their order.
as_write: Final[Callable[[tuple[Any, ...]], Write]] = functools.partial(tuple.__new__, Write)


class EventDecoder:
    """Decodes events of many streams. Equal origins share one object."""

    def __init__(self) -> None:
        self._origins: dict[tuple[str, int], Origin] = {}

    def decode(self, stream: StreamId, sequence: int, raw: bytes) -> Write | None:
        """Returns the write of an event, or None for a removed event and for an unknown body in the audit lane. Raises
        `InvalidWrite` if the bytes are not an event, or if the aspect belongs to another lane.
        """
        try:
            event = _parse(raw)
        except DecodeError as error:
            raise InvalidWrite(f"event {sequence} of {stream} is not a protobuf Event") from error
        aspect = aspect_in(stream, event)
        return None if aspect is None else self._write(stream.origin, sequence, event, aspect, raw)

    def decode_run(
        self, stream: StreamId, run: event_pb2.Run, events: Sequence[bytes]
    ) -> list[Write | None]:
        """Decodes the events of a run, like `decode`, but together: that takes a third of the time per event."""
        first = run.first_sequence
        if len(events) < MIN_BATCH_DECODE_EVENTS:
            return [self.decode(stream, number, raw) for number, raw in enumerate(events, first)]
        data = run.SerializeToString()
        try:
            parsed = _parse_run(data).events[:]
            # Reading a field costs as much as building the write. So fields that no event has are not read.
            used = _parse_rare_fields(data).events
        except DecodeError:
            # One of them is not a valid event, or it has the maximum nesting depth. Check each one separately.
            return [self.decode(stream, number, raw) for number, raw in enumerate(events, first)]
        origin, of_lane = stream.origin, _ASPECTS_OF_LANE[stream.lane]
        has_others, has_request = bool(used.context), bool(used.request_id or used.request_digest)
        is_usual = not (used.resolves or used.unconfirmed)
        writes: list[Write | None] = []
        term: Term = ()
        term_list: list[int] = []
        for number, event, raw in zip(count(first), parsed, events, strict=False):
            aspect = of_lane.get(event.WhichOneof("body"))
            if aspect is None or not is_usual or (has_others and event.context):
                aspect = aspect_in(stream, event)
                writes.append(self._write(origin, number, event, aspect, raw) if aspect else None)
                continue
            if event.term != term_list:
                term_list = event.term[:]
                term = tuple(term_list)
            own_seen = event.own_seen
            fields = (
                origin,
                number,
                event.stamp,
                event.subject,
                aspect,
                (_new(Dot, (origin, own_seen)),) if own_seen else EMPTY,
                term,
                event.request_id if has_request else "",
                event.principal,
                False,
                EMPTY,
                raw,
                event.request_digest if has_request else b"",
            )
            writes.append(_new(Write, fields))
        return writes

    def decode_stored(
        self, origin: Origin, sequence: int, raw: bytes, lane: int = 0
    ) -> Write | None:
        """Like `decode`, for an event that already took effect earlier. Only an unknown body needs its `lane`."""
        event = _parse(raw)
        name = event.WhichOneof("body")
        aspect = ASPECTS[name] if name else UNKNOWN_ASPECTS.get(LANES.get(lane, Lane.AUDIT))
        return self._write(origin, sequence, event, aspect, raw) if aspect else None

    def origin(self, controller: str, incarnation: int) -> Origin:
        """Returns the shared object for an origin."""
        name = (controller, incarnation)
        known = self._origins.get(name)
        if known is None:
            known = self._origins[name] = Origin(*name)
        return known

    def _write(
        self, origin: Origin, sequence: int, event: event_pb2.Event, aspect: Aspect, raw: bytes
    ) -> Write:
        others, own_seen, resolves = event.context, event.own_seen, event.resolves
        context = self._dots(others) if others else EMPTY
        if own_seen:
            own = as_dot((origin, own_seen))
            context = tuple(sorted((*context, own))) if context else (own,)
        return as_write(
            (
                origin,
                sequence,
                event.stamp,
                event.subject,
                aspect,
                context,
                tuple(event.term[:]),
                event.request_id,
                event.principal,
                event.unconfirmed,
                self._dots(resolves) if resolves else EMPTY,
                raw,
                event.request_digest,
            ),
        )

    def _dots(self, messages: Any) -> Context:
        origins = self._origins
        dots = []
        for message in messages:
            name = (message.controller, message.incarnation)
            origin = origins.get(name)
            if origin is None:
                origin = origins[name] = Origin(*name)
            dots.append(as_dot((origin, message.sequence)))
        return tuple(dots)


def aspect_named(name: str) -> Aspect:
    """Returns the aspect of a name. An undeclared one, as of a later release, keeps its name and has no effect."""
    return ASPECTS.get(name) or _unknown(name, stream_pb2.LANE_STATE, aspect_pb2.RETENTION_STATE)


def aspect_in(stream: StreamId, event: event_pb2.Event) -> Aspect | None:
    """Returns the aspect of an event, or None for a removed event and for an unknown body in the audit lane.

    Raises `InvalidWrite` if the aspect belongs to another lane.
    """
    name = event.WhichOneof("body")
    if name is None:
        # A removed event (see `federation.storage.retention`) is empty, and has no subject either.
        return UNKNOWN_ASPECTS.get(stream.lane) if event.subject else None
    aspect = ASPECTS[name]
    if aspect.lane is not stream.lane:
        raise InvalidWrite(
            f"aspect {aspect} belongs in lane {aspect.lane.name}, not {stream.lane.name}"
        )
    return aspect


def encode_event(
    origin: Origin,
    subject: str,
    aspect: Aspect,
    body: Any,
    *,
    stamp: int,
    context: Context,
    term: Term,
    request_id: str,
    principal: str,
    unconfirmed: bool,
    resolves: Context,
    report: tuple[str, int, int] | None,
    moved_from: event_pb2.MovedFrom | None,
    request_digest: bytes = b"",
    deletes: Context | None = None,
    last_write_wins: bool = False,
    is_master: bool = True,
) -> bytes:
    """Returns the bytes of a new event. `deletes` is given for a deletion only.

    The body is serialised separately and appended, which saves a copy.
    """
    head = event_pb2.Event(stamp=stamp, subject=subject, term=term, principal=principal)
    _put_context(head, origin, context)
    if request_id:
        head.request_id = request_id
        head.request_digest = request_digest
    if unconfirmed:
        head.unconfirmed = True
    if resolves:
        head.resolves.extend(dot_to_message(dot) for dot in resolves)
    if last_write_wins:
        head.last_write_wins = True
        head.beside_master = unconfirmed or not is_master
    if deletes is not None:
        head.deletes.extend(dot_to_message(dot) for dot in deletes)
    if report is not None:
        head.report_source, head.report_sequence, head.report_paid_until_ms = report
    if moved_from is not None:
        head.moved_from.CopyFrom(moved_from)
    value: bytes = body.SerializeToString()
    return b"".join((head.SerializeToString(), BODY_TAGS[aspect], _varint(len(value)), value))


def with_context(raw: bytes, origin: Origin, context: Context, resolves: Context) -> bytes:
    """Returns the bytes of an event with another writer, context and `resolves`."""
    event = _parse(raw)
    del event.context[:]
    del event.resolves[:]
    event.own_seen = 0
    _put_context(event, origin, context)
    event.resolves.extend(dot_to_message(dot) for dot in resolves)
    return event.SerializeToString()


def with_audit_stamp(write: Write, audit_stamp: int) -> Write:
    """Returns a draft that names its audit entry. Protobuf merges concatenated messages, so nothing is parsed."""
    stamped = write.raw + event_pb2.Event(audit_stamp=audit_stamp).SerializeToString()
    if hash(write.raw) in _valid_events:
        _remember_valid(hash(stamped))  # The body is unchanged, so it needs no second validation.
    return write._replace(raw=stamped)


def _put_context(event: event_pb2.Event, origin: Origin, context: Context) -> None:
    for dot in context:
        if dot.origin == origin:
            event.own_seen = dot.sequence
        else:
            event.context.append(dot_to_message(dot))


def _varint(number: int) -> bytes:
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
    field.name: _varint(field.number << 3 | _LENGTH_DELIMITED)
    for field in event_pb2.Event.DESCRIPTOR.oneofs_by_name["body"].fields
}


def stream_to_message(stream: StreamId) -> stream_pb2.StreamId:
    """Converts a stream name to its wire form."""
    return stream_pb2.StreamId(
        domain=stream.domain,
        controller=stream.origin.controller,
        incarnation=stream.origin.incarnation,
        lane=int(stream.lane),  # type: ignore[arg-type]
    )


def stream_from_message(message: stream_pb2.StreamId) -> StreamId:
    """Converts the wire form to a stream name. Raises `InvalidWrite` if a part is missing or the lane is unknown."""
    return _stream_named(message.domain, message.controller, message.incarnation, message.lane)


@functools.lru_cache(STREAMS_KEPT)
def _stream_named(domain: str, controller: str, incarnation: int, number: int) -> StreamId:
    lane = LANES.get(number)
    if lane is None:
        raise InvalidWrite(f"lane {number} is not known")
    if not domain or not controller or incarnation < 1:
        raise InvalidWrite("a stream needs a domain, a controller and an incarnation from 1")
    return StreamId(domain, Origin(controller, incarnation), lane)


def dot_to_message(dot: Dot) -> event_pb2.Dot:
    """Converts a dot to its wire form."""
    return event_pb2.Dot(
        controller=dot.origin.controller, incarnation=dot.origin.incarnation, sequence=dot.sequence
    )
