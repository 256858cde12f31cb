"""Tests that a controller fetches and forwards only the missing image payloads for its nodes' platforms."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.supply.platforms import get_required_payloads
from controller.sync.bundle.payloads import collect_payload_digests, select_payloads
from controller.sync.bundle.required_content import find_required_content
from federation.events.aspects import INVENTORY
from federation.events.identifiers import Key
from souverix.payloads.files import PayloadChunk, PayloadChunks, PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, controller_pb2, node_pb2, observation_pb2, payload_pb2, policy_pb2, release_pb2
from tests.support.builders.images import Blobs
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.rpc.neighbours import ADMIN, OURS, THEIRS
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        tree.add("region", "global")
        for domain in (OURS, THEIRS):
            tree.add(domain, "region")
        await tree.start()
        await until(lambda: len(root.replica.state.authority.records) == 4, "the domains")
        yield tree


async def publish(tree: ControllerTree, version: str, domain: str = "global") -> artifact_pb2.ArtifactSpec:
    """Declares an image at the root, for amd64 and arm64. All versions share their first layer."""
    blobs, top, architectures = Blobs(), tree["global"], ("amd64", "arm64")
    digest = blobs.index(*(blobs.manifest(a, a.encode(), f"{a} {version}".encode()) for a in architectures))
    for name, data in blobs.items():
        upload = payload_pb2.UploadPayloadRequest(digest=name, size_bytes=len(data), data=data)
        await top.stub.UploadPayload(iter([upload]), **ADMIN)
    spec = artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_CONTAINER_IMAGE", component="web", version=version, digest=digest
    )
    for image in (blobs.image(digest, architecture) for architecture in architectures):
        spec.platforms.add(
            platform=release_pb2.Platform(architecture=image.architecture),
            digest=image.manifest.digest,
            image_id=image.id,
            payloads=[{"digest": b.digest, "size_bytes": b.size_bytes} for b in image.blobs],
        )
    create = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=f"v{version}", spec=spec)
    await top.stub.CreateArtifact(create, **ADMIN)
    await wait_for_resource(tree["region"], domain, "artifacts", f"v{version}")
    return spec


async def wait_for_resource(controller: Controller, domain: str, collection: str, name: str) -> None:
    iter_subjects = controller.replica.state.iter_subjects
    await until(lambda: f"{collection}/{name}" in iter_subjects(domain, collection), name)


async def add_node(tree: ControllerTree, name: str, machine: str, version: str = "") -> None:
    """Adds a node to our zone."""
    zone, region = tree[OURS], tree["region"]
    desired = {"components": {"web": {"target_version": version}}} if version else None
    create = node_pb2.CreateNodeRequest(domain=OURS, node_id=name, desired_state=desired)
    await zone.stub.CreateNode(create, **ADMIN)
    key = Key(OURS, f"nodes/{name}", INVENTORY)
    await zone.write(key, observation_pb2.Inventory(architecture=machine))
    await until(lambda: region.replica.state.siblings(key), "the inventory")


async def roll_out(controller: Controller, domain: str, version: str) -> None:
    spec = {"components": {"web": {"target_version": version}}, "strategy": {"needs_approval": True}}
    create = policy_pb2.CreatePolicyRequest(domain=domain, policy_id="r", spec=spec)
    await controller.stub.CreatePolicy(create, **ADMIN)


async def carry(
    tree: ControllerTree, source: str, to: str, **options: Any
) -> tuple[set[str], controller_pb2.ExportSummary]:
    """Exports a bundle and imports it. Returns the payloads in it, and its summary."""
    request = controller_pb2.ExportBundleRequest(audience=f"{to}-control", **options)
    replies = [reply async for reply in tree[source].stub.ExportBundle(request, **ADMIN)]
    volume = controller_pb2.ImportBundleRequest(data=b"".join(reply.data for reply in replies))
    result = await result_of(tree[to].stub.ImportBundle(iter([volume]), **ADMIN))
    return {payload.digest for payload in result.payloads}, replies[-1].summary


def payloads(*contents: release_pb2.PlatformContent) -> set[str]:
    return {digest for content in contents for digest in get_required_payloads(content)}


async def test_bundle_contains_the_node_platform_and_later_only_the_changed_layer(tree: ControllerTree) -> None:
    first, second = await publish(tree, "1"), await publish(tree, "2")
    await add_node(tree, "n1", "aarch64", "1")
    carried, summary = await carry(tree, "region", OURS)
    assert carried == payloads(first.platforms[1])
    assert set(await tree["region"].host.payloads.list_complete()) == carried, "fetched from above"
    assert [(image.release, image.architecture) for image in summary.images] == [("web 1", "arm64")]

    await carry(tree, OURS, "region")
    await roll_out(tree["region"], "region", "2")
    carried, summary = await carry(tree, "region", OURS)
    *documents, _, changed = get_required_payloads(second.platforms[1])
    assert carried == {*documents, changed}
    assert [image.release for image in summary.images] == ["web 2"]


async def test_zone_with_unknown_nodes_gets_all_platforms_and_images_can_be_requested(tree: ControllerTree) -> None:
    first, second = await publish(tree, "1"), await publish(tree, "2")
    await roll_out(tree["region"], "region", "1")
    assert (await carry(tree, "region", THEIRS))[0] == payloads(*first.platforms)
    options = {"without_payloads": [first.digest], "payloads": [second.platforms[0].digest]}
    assert (await carry(tree, "region", THEIRS, **options))[0] == payloads(second.platforms[0])


async def test_silent_zone_gets_the_platforms_of_nodes_that_it_may_have_added(tree: ControllerTree) -> None:
    image, state = await publish(tree, "1"), tree["region"].replica.state
    await add_node(tree, "n1", "aarch64")
    await roll_out(tree["region"], "region", "1")

    for silent_domains, platforms in (((), image.platforms[1:]), ((OURS,), image.platforms)):
        contents = await find_required_content(state, OURS, silent_domains)
        assert collect_payload_digests(contents) == payloads(*platforms)


async def test_export_includes_a_payload_whose_download_finishes_late(tmp_path: Path) -> None:
    async def parent(digest: str, stored_bytes: int) -> PayloadChunks:
        yield PayloadChunk(0, b"layer", 5)
        for _ in range(50):  # A reader of the payload gets ahead.
            await stored.stat(digest)

    stored, layer = Payloads(PayloadStore(tmp_path, 1 << 20), parent), sha256_digest(b"layer")
    choice = await select_payloads(stored, [layer], (), ())
    await stored.stop()
    assert [entry.digest for entry in choice.included] == [layer]


async def test_image_layers_are_available_only_to_the_declaring_domain(tree: ControllerTree) -> None:
    spec = await publish(tree, "1", THEIRS)
    rights = tree["global"].host.payload_rights
    for domain, is_allowed in ((THEIRS, True), (OURS, False)):
        allowed = await asyncio.gather(*(rights.is_allowed({domain}, digest) for digest in payloads(*spec.platforms)))
        assert set(allowed) == {is_allowed}
