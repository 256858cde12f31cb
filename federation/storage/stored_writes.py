"""Converts writes to and from the store's compact format, leaving the event bytes unchanged."""

from collections.abc import Iterable, Sequence

from federation.errors import CorruptStore
from federation.events.codec import EventDecoder, Write
from federation.events.features import PLACEHOLDER_ASPECTS
from federation.events.identifiers import Origin
from federation.state.table import Aspects
from souverix.internal.v1 import snapshot_pb2


def pack_writes(writes: Iterable[Write]) -> snapshot_pb2.StoredWrites:
    """Packs writes from one domain, preserving their order."""
    stored = snapshot_pb2.StoredWrites()
    origin_indexes: dict[Origin, int] = {}
    add = stored.writes.add
    for write in writes:
        origin = write.origin
        origin_index = origin_indexes.get(origin)
        if origin_index is None:
            origin_index = origin_indexes[origin] = len(origin_indexes)
            stored.origins.add(controller=origin.controller, incarnation=origin.incarnation)
        entry = add(origin=origin_index, sequence=write.sequence, event=write.raw)
        if write.aspect in PLACEHOLDER_ASPECTS:
            entry.lane = write.aspect.lane
    return stored


def unpack_writes(stored: snapshot_pb2.StoredWrites, decoder: EventDecoder) -> list[Write]:
    """Unpacks writes in their original order. Raises `CorruptStore` if an entry is invalid."""
    origins = [
        decoder.intern_origin(stored_origin.controller, stored_origin.incarnation) for stored_origin in stored.origins
    ]
    writes = []
    for entry in stored.writes:
        if entry.origin >= len(origins):
            raise CorruptStore(
                f"stored event has origin index {entry.origin}, but there are only {len(origins)} origins"
            )
        origin = origins[entry.origin]
        write = decoder.decode_stored(origin, entry.sequence, entry.event, entry.lane)
        if write is None:
            raise CorruptStore("stored event has a type that this release does not support")
        writes.append(write)
    return writes


def pack_aspects(aspects: Aspects) -> bytes:
    """Packs all current values of one subject in one domain."""
    return pack_writes(write for siblings in aspects.values() for write in siblings).SerializeToString()


def unpack_aspects(data: bytes, decoder: EventDecoder) -> Aspects:
    """Unpacks the output of `pack_aspects`. Raises `CorruptStore` if an entry is invalid."""
    aspects: Aspects = {}
    for write in unpack_writes(snapshot_pb2.StoredWrites.FromString(data), decoder):
        aspects[write.aspect] = (*aspects.get(write.aspect, ()), write)
    return aspects


def pack_write(write: Write) -> bytes:
    """Packs a single write."""
    return pack_writes((write,)).SerializeToString()


def unpack_write(data: bytes, decoder: EventDecoder) -> Write:
    """Unpacks the output of `pack_write`. Raises `CorruptStore` if it is invalid."""
    writes = unpack_writes(snapshot_pb2.StoredWrites.FromString(data), decoder)
    if len(writes) != 1:
        raise CorruptStore(f"expected one stored event, found {len(writes)}")
    return writes[0]


def pack_history(writes: Sequence[Write]) -> bytes:
    """Packs the transition history of one subject in one domain, preserving its order."""
    return pack_writes(writes).SerializeToString()


def unpack_history(data: bytes, decoder: EventDecoder) -> list[Write]:
    """Unpacks the output of `pack_history`. Raises `CorruptStore` if an entry is invalid."""
    return unpack_writes(snapshot_pb2.StoredWrites.FromString(data), decoder)
