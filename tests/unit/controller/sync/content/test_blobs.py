"""Tests chunk transfer over sync sessions: requests, upstream forwarding and deferred acknowledgements."""

import asyncio
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from controller.content.blobs import BlobStore, ChunkMissing
from controller.content.owners import ContentClaim
from controller.readmodel import blob_groups
from controller.sync.content import blobs
from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Key, Lane, Origin, StreamId
from souverix.trust.documents import sha256_digest
from souverix.v1 import child_limit_pb2, domain_pb2
from tests.unit.controller.fleet_visits import write_node
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree
from tests.unit.controller.replica.manual_follower import ManualFollower
from tests.unit.controller.sync.blob_steps import (
    acknowledged_sequence,
    blob_store,
    write_domain_description,
    write_inventory,
)
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


def get_path(controller: Controller, digest: str) -> Path:
    name = digest.partition(":")[2]
    return controller.config.controller.data_dir / "values" / name[:2] / name


async def test_event_is_acknowledged_after_its_chunks_arrive(pair: ControllerTree) -> None:
    stream = await write_inventory(pair["zone"], "n1", b"one", b"two")
    await until(lambda: acknowledged_sequence(pair["zone"], stream) == 1, "the acknowledgement")
    for data in (b"one", b"two"):
        assert await blob_store(pair["global"]).get(sha256_digest(data)) == data


async def test_a_failed_chunk_lookup_is_retried_in_the_same_session(pair: ControllerTree) -> None:
    session = pair["zone"].links.parent
    with patch.object(BlobStore, "missing_for_owners", side_effect=OSError("I/O error")) as lookup:
        stream = await write_inventory(pair["zone"], "n1", b"one")
        await until(lambda: lookup.called, "the lookup")
    await until(lambda: acknowledged_sequence(pair["zone"], stream) == 1, "the acknowledgement")
    assert pair["zone"].links.parent is session


async def test_failed_chunk_transfer_is_retried_in_a_new_session(pair: ControllerTree) -> None:
    with patch.object(BlobStore, "get_owned", side_effect=RuntimeError("broken")) as read:
        stream = await write_inventory(pair["zone"], "n1", b"one")
        await until(lambda: read.called, "the request for the chunk")
    await until(lambda: acknowledged_sequence(pair["zone"], stream) == 1, "the acknowledgement")


async def test_chunk_of_a_deleted_node_is_requested_in_a_new_session(pair: ControllerTree) -> None:
    zone, root = pair["zone"], pair["global"]
    with patch.object(blobs.BlobExchange, "_serve_chunks"):
        await zone.submit(partial(write_node, domain="zone", number=2))
        stream = await write_inventory(zone, "n2", b"one")
        await zone.write(Key("zone", "nodes/n2", EXISTENCE), EXISTENCE.message())
        await root.clock.advance(seconds=30)
        assert root.state.received(stream) == zone.state.received(stream)
        await root.stop()

    await root.start()
    await root.clock.advance(seconds=65)

    assert root.state.table.get_if_hot("zone", "nodes/n2") is None
    assert acknowledged_sequence(zone, stream) == zone.state.received(stream)
    assert await blob_store(root).get(sha256_digest(b"one")) == b"one"


async def test_simultaneous_scans_do_not_add_up_in_one_loop_iteration(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "SCAN_TURNS_PER_ITERATION", 1)
    root = tree.add("global")
    zones = [tree.add(f"zone-{number}", "global") for number in range(4)]
    await tree.start()
    for zone in zones:
        await write_inventory(zone, f"{zone.domain}-node", b"one")
    await root.clock.advance(seconds=30)

    reads_per_iteration = []
    with patch.object(blob_groups, "read_inventories", wraps=blob_groups.read_inventories) as read:
        for driver in list(root.links.children.values()):
            root.links.on_session_started(driver)
        for _ in range(20):
            await asyncio.sleep(0)
            reads_per_iteration.append(read.call_count)
            read.reset_mock()

    assert (sum(reads_per_iteration), max(reads_per_iteration)) == (len(zones), 1)


async def test_chunks_beyond_the_in_flight_limit_all_arrive(
    pair: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "MAX_IN_FLIGHT", 3)
    chunks = [f"chunk {number}".encode() for number in range(20)]
    stream = await write_inventory(pair["zone"], "n1", *chunks)
    await until(lambda: acknowledged_sequence(pair["zone"], stream) == 1, "the acknowledgement")
    assert await blob_store(pair["global"]).missing(map(sha256_digest, chunks)) == []


async def test_event_whose_chunk_cannot_be_stored_is_acknowledged_once_space_is_freed(
    pair: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "RETRY_S", 0.05)
    zone, root = pair["zone"], pair["global"]
    blocked = get_path(root, sha256_digest(b"blocked"))
    blocked.parent.parent.mkdir(parents=True, exist_ok=True)
    blocked.parent.write_text("a file where the store's directory should be")
    stream = await write_inventory(zone, "n1", b"free")
    await until(lambda: acknowledged_sequence(zone, stream) == 1, "the first acknowledgement")
    await write_inventory(zone, "n2", b"blocked")
    await write_inventory(zone, "n3", b"free")
    await until(lambda: root.replica.state.received(stream) == 3, "the events above")
    await zone.create_policy("zone", "later")
    await until(lambda: root.has_policy("zone", "later"), "what comes later")
    assert acknowledged_sequence(zone, stream) == 1
    assert zone.links.parent is not None
    assert not zone.links.parent.session.is_in_sync

    session = zone.links.parent.session
    blocked.parent.unlink()
    await until(lambda: acknowledged_sequence(zone, stream) == 3, "the acknowledgement")
    assert zone.links.parent.session is session
    assert blocked.read_bytes() == b"blocked"


async def test_an_event_is_acknowledged_once_another_replica_has_its_chunk(
    pair: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.content.content_feed.POLL_TIMEOUT_S", 0)
    monkeypatch.setattr("controller.content.content_feed.FOLLOWER_TIMEOUT_S", 3600)
    zone, root = pair["zone"], pair["global"]
    other = ManualFollower(root.host.blobs.additions)
    stream = await write_inventory(zone, "n1", b"one")
    await until(get_path(root, sha256_digest(b"one")).exists, "the chunk")
    await zone.create_policy("zone", "later")
    await until(lambda: root.has_policy("zone", "later"), "what comes later")
    await blob_store(root).put(sha256_digest(b"two"), b"two")  # It waits for the earlier write.
    assert not acknowledged_sequence(zone, stream)
    await other.copy_all()
    await until(lambda: acknowledged_sequence(zone, stream) == 1, "the acknowledgement")


async def test_chunk_lost_by_the_origin_does_not_block_its_stream(pair: ControllerTree) -> None:
    stream = await write_inventory(pair["zone"], "n1", b"lost", stored=False)
    await until(lambda: acknowledged_sequence(pair["zone"], stream) == 1, "the acknowledgement")
    assert await blob_store(pair["global"]).missing([sha256_digest(b"lost")])


async def test_early_request_from_the_parent_is_answered_when_the_chunk_arrives(tree: ControllerTree) -> None:
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    await tree.start()
    stream = await write_inventory(tree["zone"], "n1", b"far below")
    await until(lambda: acknowledged_sequence(tree["region"], stream) == 1, "the top's acknowledgement")
    assert await blob_store(tree["global"]).get(sha256_digest(b"far below")) == b"far below"
    await until(
        lambda: tree["zone"].replica.durability.durable_sequence("global", stream) == 1,
        "the top's acknowledgement at the edge",
    )


async def test_chunk_that_arrives_during_a_lookup_is_forwarded(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree.add("global")
    tree.add("region", "global")
    tree.add("zone", "region")
    await tree.start()
    zone, region = tree["zone"], tree["region"]
    stream = StreamId("zone", Origin(zone.name, zone.replica.incarnation), Lane.TELEMETRY)
    digest, get, put = sha256_digest(b"just in time"), BlobStore.get_owned, BlobStore.put
    await put(blob_store(zone), digest, b"just in time", "zone")
    looked = []

    async def get_late(store: BlobStore, wanted: ContentClaim) -> bytes:
        try:
            return await get(store, wanted)
        except ChunkMissing:
            looked.append(wanted.digest)
            await until(lambda: acknowledged_sequence(zone, stream) == 1, "the chunk at the region")
            raise

    async def put_late(store: BlobStore, wanted: str, data: bytes, domain: str) -> None:
        await until(lambda: looked, "the question from above")
        await put(store, wanted, data, domain)

    monkeypatch.setattr(BlobStore, "get_owned", get_late)
    monkeypatch.setattr(BlobStore, "put", put_late)
    await write_inventory(zone, "n1", b"just in time", stored=False)
    await until(lambda: acknowledged_sequence(region, stream) == 1, "the top's acknowledgement")
    assert looked == [digest]
    assert await blob_store(tree["global"]).get(digest) == b"just in time"


async def test_chunks_beyond_the_limit_of_a_child_wait_until_it_is_raised(
    pair: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "RETRY_S", 0.05)
    zone, root = pair["zone"], pair["global"]
    limit = child_limit_pb2.ChildLimit(blob_bytes_per_day=4)
    await write_domain_description(root, domain_pb2.DomainSpec(child_limits=[limit]))
    stream = await write_inventory(zone, "n1", b"first")
    await until(lambda: acknowledged_sequence(zone, stream) == 1, "the first acknowledgement")
    await write_inventory(zone, "n2", b"second")
    await zone.create_policy("zone", "later")
    await until(lambda: root.has_policy("zone", "later"), "what comes later")
    assert acknowledged_sequence(zone, stream) == 1
    assert await blob_store(root).missing([sha256_digest(b"second")])
    await write_domain_description(root, domain_pb2.DomainSpec())
    await until(lambda: acknowledged_sequence(zone, stream) == 2, "the second acknowledgement")
    assert await blob_store(root).get(sha256_digest(b"second")) == b"second"
