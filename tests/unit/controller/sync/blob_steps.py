"""Stores blobs at a controller of a tree, and writes events that name them."""

from __future__ import annotations

from controller.replica.blobs import BlobStore
from federation.events.aspects import DOMAIN_SPEC, INVENTORY
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.trust.documents import sha256_digest
from souverix.v1 import domain_pb2, observation_pb2
from tests.unit.controller.harness import Controller


def blob_store(place: Controller) -> BlobStore:
    """The controller's store, as its process uses it."""
    return BlobStore(place.config.controller.data_dir / "values")


async def write_inventory(place: Controller, node: str, *chunks: bytes, stored: bool = True) -> StreamId:
    """Commits an inventory that names these chunks; the stream it stands in."""
    value = observation_pb2.BlobRef(name="packages", digest="sha256:whole")
    for data in chunks:
        value.chunks.add(digest=sha256_digest(data), size_bytes=len(data))
        if stored:
            await blob_store(place).put(sha256_digest(data), data, place.domain)
    inventory = observation_pb2.Inventory(blobs=[value])
    await place.replica.journal().submit(
        lambda p: p.write(place.domain, f"nodes/{node}", INVENTORY, inventory, principal=f"node:{node}")
    )
    origin = Origin(place.name, place.replica.incarnation)
    return StreamId(place.domain, origin, Lane.TELEMETRY)


def acknowledged_sequence(place: Controller, stream: StreamId) -> int:
    """How far the parent acknowledged a stream to this controller."""
    parent = place.links.parent
    return parent.session.acked.get(stream, 0) if parent is not None else 0


async def write_domain_description(place: Controller, spec: domain_pb2.DomainSpec) -> None:
    """Writes the description of the controller's own domain."""
    key = Key(place.domain, f"domains/{place.domain}", DOMAIN_SPEC)
    await place.replica.journal().submit(lambda p: p.write(*key, spec, principal="user:a"))
