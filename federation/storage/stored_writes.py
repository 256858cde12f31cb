"""Converts writes to the compact form of the store and back. The bytes of events do not change."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from federation.errors import CorruptStore
from federation.events.codec import UNKNOWN_ASPECTS, EventDecoder, Write
from federation.events.identifiers import Origin
from federation.state.table import Aspects
from souverix.internal.v1 import snapshot_pb2

_UNKNOWN = frozenset(UNKNOWN_ASPECTS.values())


def pack_writes(writes: Iterable[Write]) -> snapshot_pb2.StoredWrites:
    """Packs writes of one domain, in their order."""
    stored = snapshot_pb2.StoredWrites()
    numbers: dict[Origin, int] = {}
    add = stored.writes.add
    for write in writes:
        origin = write.origin
        number = numbers.get(origin)
        if number is None:
            number = numbers[origin] = len(numbers)
            stored.origins.add(controller=origin.controller, incarnation=origin.incarnation)
        each = add(origin=number, sequence=write.sequence, event=write.raw)
        if write.aspect in _UNKNOWN:
            each.lane = write.aspect.lane
    return stored


def unpack_writes(stored: snapshot_pb2.StoredWrites, decoder: EventDecoder) -> list[Write]:
    """Unpacks writes in the order in which they were packed. Raises `CorruptStore`."""
    origins = [decoder.origin(o.controller, o.incarnation) for o in stored.origins]
    writes = []
    for each in stored.writes:
        if each.origin >= len(origins):
            raise CorruptStore(f"an event names origin {each.origin} of {len(origins)}")
        origin = origins[each.origin]
        write = decoder.decode_stored(origin, each.sequence, each.event, each.lane)
        if write is None:
            raise CorruptStore("an event has a body that this release does not know")
        writes.append(write)
    return writes


def pack_aspects(aspects: Aspects) -> bytes:
    """Packs all current values of one subject in one domain."""
    return pack_writes(
        write for siblings in aspects.values() for write in siblings
    ).SerializeToString()


def unpack_aspects(data: bytes, decoder: EventDecoder) -> Aspects:
    """Reverses `pack_aspects`. Raises `CorruptStore`."""
    aspects: Aspects = {}
    for write in unpack_writes(snapshot_pb2.StoredWrites.FromString(data), decoder):
        aspects[write.aspect] = (*aspects.get(write.aspect, ()), write)
    return aspects


def pack_history(writes: Sequence[Write]) -> bytes:
    """Packs the transitions of one subject in one domain, in their order."""
    return pack_writes(writes).SerializeToString()


def unpack_history(data: bytes, decoder: EventDecoder) -> list[Write]:
    """Reverses `pack_history`. Raises `CorruptStore`."""
    return unpack_writes(snapshot_pb2.StoredWrites.FromString(data), decoder)
