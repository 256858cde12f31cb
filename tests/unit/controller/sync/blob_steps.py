"""Stores blobs at a controller of a tree, and writes events that name them."""

from controller.content.blobs import BlobStore
from federation.events.aspects import DOMAIN_SPEC, INVENTORY
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.trust.documents import sha256_digest
from souverix.v1 import domain_pb2, observation_pb2
from tests.unit.controller.harness import Controller


def blob_store(controller: Controller) -> BlobStore:
    """The controller's store, as its process uses it."""
    return BlobStore(controller.config.controller.data_dir / "values")


async def write_inventory(controller: Controller, node: str, *chunks: bytes, stored: bool = True) -> StreamId:
    """Commits an inventory that references these chunks, and returns its stream."""
    value = observation_pb2.BlobRef(name="packages", digest="sha256:whole")
    for data in chunks:
        value.chunks.add(digest=sha256_digest(data), size_bytes=len(data))
        if stored:
            await blob_store(controller).put(sha256_digest(data), data, controller.domain)
    inventory = observation_pb2.Inventory(blobs=[value])
    await controller.replica.journal().submit(
        lambda p: p.write(controller.domain, f"nodes/{node}", INVENTORY, inventory, principal=f"node:{node}")
    )
    origin = Origin(controller.name, controller.replica.incarnation)
    return StreamId(controller.domain, origin, Lane.TELEMETRY)


def acknowledged_sequence(controller: Controller, stream: StreamId) -> int:
    """Returns the last sequence number of a stream that the parent has acknowledged."""
    parent = controller.links.parent
    return parent.session.acked.get(stream, 0) if parent is not None else 0


async def write_domain_description(controller: Controller, spec: domain_pb2.DomainSpec) -> None:
    """Writes the description of the controller's own domain."""
    key = Key(controller.domain, f"domains/{controller.domain}", DOMAIN_SPEC)
    await controller.replica.journal().submit(lambda p: p.write(*key, spec, principal="user:a"))
