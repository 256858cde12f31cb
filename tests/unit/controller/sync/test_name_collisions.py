"""Tests ID collisions between subtrees with real controllers: links stay up, ownership is unchanged, and the suggested
fix works.
"""

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.config.sections import ParentSection
from controller.content.blobs import BlobStore
from controller.fleet.state_view import exists
from controller.fleet.twin.domain import nodes_in
from controller.pki.signing import Ed25519Signer
from controller.sync.bundle.exporter import ExportOptions, open_exporter
from controller.sync.bundle.importer import BundleImporter
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.peers import get_bundle_peer
from federation.state.name_collisions import find_domains_with_collision
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import attention_pb2, controller_pb2, domain_pb2, node_pb2
from tests.support.processes.starter import free_port
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

CLASH = attention_pb2.ATTENTION_KIND_NAME_COLLISION


@pytest.fixture
async def siblings(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """Two regions below the root, not started yet."""
    async with run_controller_tree(tmp_path) as tree:
        tree.add("global")
        tree.add("a", "global")
        tree.add("b", "global")
        yield tree


async def call(place: Controller, method: str, **fields: Any) -> Any:
    module = node_pb2 if hasattr(node_pb2, f"{method}Request") else domain_pb2
    request = getattr(module, f"{method}Request")(**fields)
    return await getattr(place.stub, method)(request, timeout=DEADLINE_S, metadata=PRINCIPAL)


async def create_domain(place: Controller, domain: str, parent: str, **fields: Any) -> None:
    await call(place, "CreateDomain", domain_id=domain, spec={"parent": parent}, **fields)


async def create_node(place: Controller, domain: str, **fields: Any) -> None:
    spec = {"display_name": f"of {place.domain}"}
    await call(place, "CreateNode", domain=domain, node_id="gw-1", spec=spec, **fields)


async def gateway(controller: Controller) -> tuple[str, str]:
    """Returns the domain and the display name of the node to which a controller resolves the ID."""
    node = (await call(controller, "GetNode", name="nodes/gw-1")).node
    return node.domain, node.spec.display_name


async def items(controller: Controller, count: int, kind: int = CLASH) -> list[attention_pb2.AttentionItem]:
    """Waits until a controller shows this many items of a kind, and returns them."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        request = attention_pb2.ListAttentionItemsRequest()
        reply = await controller.stub.ListAttentionItems(request, metadata=PRINCIPAL)
        found = [item for item in reply.items if item.kind == kind]
        if len(found) == count:
            return found
        assert time.monotonic() < deadline, reply.items
        await asyncio.sleep(0.05)


async def in_sync(controller: Controller, mark: str) -> None:
    """Waits until a controller's writes have reached its parent, and those in its own domain have reached the root."""
    reply = await controller.create_policy(controller.domain, mark, durable_at="global")
    assert "global" in reply.receipt.durable_at
    await until(lambda: controller.links.parent and controller.links.parent.session.is_in_sync, "level")


async def test_only_the_duplicate_domain_is_declined_and_the_suggested_fix_resolves_the_item(
    siblings: ControllerTree,
) -> None:
    await siblings.start()
    root, a, b = siblings.places.values()
    await create_domain(a, "staging", "a")
    await in_sync(a, "first")
    await create_node(b, "b")
    await in_sync(b, "first")
    link = b.links.parent
    await create_domain(b, "staging", "b")
    await create_domain(b, "below", "staging")
    await b.create_policy("staging", "of-b")
    await call(b, "MoveNode", name="nodes/gw-1", domain="staging")
    await in_sync(b, "after")

    assert b.links.parent is link
    assert await gateway(b) == ("staging", "of b")
    assert not any(place.has_policy("staging", "of-b") for place in (root, a))
    assert not root.replica.state.blocked
    with pytest.raises(grpc.aio.AioRpcError, match="gw-1 not found"):
        await gateway(root)
    for controller, domain in ((root, "b"), (b, "staging")):
        [item] = await items(controller, 1)
        assert (item.domain, item.resource) == (domain, "domains/staging")
        assert "create a domain with a new ID, move the nodes" in item.cause
    await items(a, 0)

    await create_domain(b, "staging-b", "b")
    await call(b, "MoveNode", name="nodes/gw-1", domain="staging-b")
    for domain in ("below", "staging"):
        await call(b, "DeleteDomain", name=f"domains/{domain}")
    await items(root, 0)
    await items(b, 0)
    await in_sync(b, "last")
    assert await gateway(root) == ("staging-b", "of b")
    assert exists(root.replica.state, "staging", "domains/staging")


async def test_collision_from_before_a_restart_is_found_by_the_next_session(siblings: ControllerTree) -> None:
    await siblings.start()
    root, a, b = siblings.places.values()
    await create_domain(a, "staging", "a")
    await in_sync(a, "first")
    await root.stop()
    await create_domain(b, "staging", "b")
    await b.stop()
    await root.start()
    await b.start()
    await in_sync(b, "after")
    await items(root, 1)


async def carry(exporter: Controller, importer: Controller, directory: Path) -> int:
    """Transfers a controller's pending events to a neighbour in a bundle. Returns the import's outcome."""
    replica, now_ms = exporter.replica, int(time.time() * 1000)
    peer = get_bundle_peer(replica.config, replica.state, importer.name)
    order = ExportOptions(peer, now_ms, now_ms + 3_600_000, None, None, {})
    blobs = BlobStore(directory / "values")
    payloads = Payloads(PayloadStore(directory / "payloads", 2**30), None)
    async with open_exporter(replica, blobs, payloads, exporter.signer, order, directory) as export:
        [volume] = await export.run()
        ledger = BundleLedger(directory / importer.domain)
        taking = BundleImporter(importer.replica, blobs, payloads, ledger, None, now_ms)
        return (await taking.run(volume)).outcome


async def test_bundles_report_a_collision_to_both_sides(siblings: ControllerTree, tmp_path: Path) -> None:
    await siblings.start()
    root, a, b = siblings.places.values()
    await create_domain(a, "staging", "a")
    await in_sync(a, "first")
    await in_sync(b, "first")
    await b.stop()
    nowhere = ParentSection(root.name, (f"127.0.0.1:{free_port()}",))
    b.config = dataclasses.replace(b.config, parent=nowhere)
    await b.start()
    await create_domain(b, "staging", "b")
    await b.create_policy("b", "after")

    for exporter, importer in ((b, root), (root, b)):
        outcome = await carry(exporter, importer, tmp_path / "stick")
        assert outcome == controller_pb2.IMPORT_OUTCOME_APPLIED
        await items(importer, 1)
    assert root.has_policy("b", "after")
    assert root.replica.state.authority.records["staging"].parent == "a"


@pytest.mark.parametrize("zone_of_b", ["edge", "other"])
async def test_controller_with_a_duplicate_id_keeps_working_under_its_parent(
    siblings: ControllerTree, zone_of_b: str
) -> None:
    """If the domain ID is the same too, both controllers write streams with the same names."""
    first = siblings.add("edge", "a")
    await siblings.start()
    await in_sync(first, "of-a")
    root, b = siblings["global"], siblings["b"]
    await b.stop()
    second = siblings.add(zone_of_b, "b", controller="edge-control", directory_name="second")
    try:
        await b.start()
        await second.start()
        await until(second.session_up, "the link of the second zone")
        reply = await second.create_policy(zone_of_b, "of-b", durable_at="b")
        await in_sync(b, "after")
        await in_sync(first, "later")
        assert not root.has_policy(zone_of_b, "of-b")
        assert list(reply.receipt.durable_at) == [zone_of_b, "b"]
        assert not any(s.domain == zone_of_b for s in b.replica.durability.vectors()["global"])
        assert root.replica.state.keys.list_granted_domains("edge-control") == {"edge"}
        for controller in (root, b, second):
            [item] = await items(controller, 1)
            assert item.resource == f"domains/{zone_of_b}"
    finally:
        await first.stop()


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        ({"domain_id": "global"}, "domain ID global has already been used"),
        ({"controller": "global-control"}, "controller ID global-control is already used"),
    ],
)
async def test_a_child_with_the_id_of_an_ancestor_gets_no_key(
    siblings: ControllerTree, change: dict[str, Any], expected_text: str
) -> None:
    root, b = siblings["global"], siblings["b"]
    await siblings.start()
    child = {"domain_id": "zone", "controller": "zone-control", "public_key": Ed25519Signer.generate().public_key}
    with pytest.raises(grpc.aio.AioRpcError, match=expected_text):
        await call(b, "RegisterChild", **child | change)
    await in_sync(b, "after")
    for controller in (root, b):
        keys = controller.replica.state.keys
        assert keys.list_granted_domains("global-control") == {"global"}
        assert not keys.list_granted_domains("zone-control")


async def test_a_new_site_with_the_id_of_a_deleted_domain_is_rejected(siblings: ControllerTree) -> None:
    await siblings.start()
    root = siblings["global"]
    await create_domain(root, "zone", "global")
    await call(root, "DeleteDomain", name="domains/zone")
    zone = siblings.add("zone", "global")
    with pytest.raises(grpc.aio.AioRpcError, match="IDs cannot be reused"):
        await root.stub.RegisterChild(root.unregistered.pop(), metadata=PRINCIPAL)
    await zone.start()
    expected_text = "is not a known peer of global-control"
    await until(lambda: expected_text in zone.links.peers()[0].last_error, "the refusal")
    assert not root.replica.state.keys.list_granted_domains("zone-control")


async def test_duplicate_node_never_displaces_the_original_however_often_it_moves(siblings: ControllerTree) -> None:
    await siblings.start()
    root, a, b = siblings.places.values()
    await create_node(b, "b")
    await in_sync(b, "first")
    await create_node(a, "a")
    await create_domain(a, "sub", "a")
    await call(a, "MoveNode", name="nodes/gw-1", domain="sub")
    await in_sync(a, "moved")

    assert await gateway(root) == ("b", "of b")
    assert await gateway(a) == ("sub", "of a")
    events = (await call(root, "ListEvents", node="gw-1", kinds=["EVENT_KIND_RECORD"])).events
    assert {event.domain for event in events} == {"b"}
    for controller in (root, a):
        [item] = await items(controller, 1)
        assert (item.domain, item.resource) == ("sub", "nodes/gw-1")
    await items(b, 0)
    with pytest.raises(grpc.aio.AioRpcError, match="a different node with the same ID"):
        await call(root, "MoveNode", name="nodes/gw-1", domain="a")
    assert any(nodes_in(root.replica.state, "sub")), "the domain is not empty, and cannot be deleted"

    await call(a, "DeleteNode", name="nodes/gw-1")
    await items(root, 0)
    await items(a, 0)
    assert await gateway(root) == ("b", "of b")


async def test_forwarded_deletion_targets_the_node_in_the_requesting_subtree(siblings: ControllerTree) -> None:
    await siblings.start()
    root, a, b = siblings.places.values()
    await create_node(b, "b")
    await in_sync(b, "first")
    await create_node(a, "a")
    await until(lambda: find_domains_with_collision(a.replica.state, "nodes/gw-1"), "the clash")
    await call(root, "TransferAuthority", domain="a", to_controller=root.name, force=True, reason="x")
    table = a.replica.state.authority
    await until(lambda: table.is_master_of_record(root.name, "a"), "the transfer")

    await call(a, "DeleteNode", name="nodes/gw-1")
    await items(root, 0)
    assert not exists(root.replica.state, "a", "nodes/gw-1")
    assert await gateway(root) == ("b", "of b")
