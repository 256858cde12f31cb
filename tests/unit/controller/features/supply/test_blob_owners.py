"""Tests that a blob belongs to the domains that uploaded it, and that knowing its digest grants no access."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.content.blobs import ChunkMissing
from controller.content.owners import ContentClaim
from federation.events.aspects import INVENTORY
from federation.events.identifiers import Key
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2, observation_pb2
from tests.unit.controller.features.supply.artifact_steps import cyclonedx_sbom
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ScriptedChild, run_controller_tree
from tests.unit.controller.rpc.neighbours import (
    ADMIN,
    ALICE,
    OURS,
    THEIRS,
    bind_alice,
    serve_sibling_domains,
    start_with_rbac,
    write_record,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tests.unit.controller.sync.blob_steps import acknowledged_sequence, write_inventory
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

DOCUMENT = cyclonedx_sbom()
DIGEST = sha256_digest(DOCUMENT)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """The foreign node has reported the document."""
    async with serve_sibling_domains(tmp_path) as controller:
        await controller.host.blobs.put(DIGEST, DOCUMENT, THEIRS)
        await name_document(controller, THEIRS, "foreign")
        yield controller


async def name_document(controller: Controller, domain: str, node: str) -> None:
    blob = observation_pb2.BlobRef(name="sbom", digest=DIGEST, size_bytes=len(DOCUMENT))
    inventory = observation_pb2.Inventory(blobs=[blob])
    await write_record(controller, Key(domain, f"nodes/{node}", INVENTORY), inventory)


async def download(controller: Controller, caller: Any, digest: str = DIGEST) -> bytes:
    call = controller.stub.DownloadBlob(node_pb2.DownloadBlobRequest(digest=digest), **caller)
    return b"".join([piece.data async for piece in call])


async def upload(controller: Controller, caller: Any, domain: str, document: bytes = DOCUMENT) -> Any:
    request = artifact_pb2.UploadSbomRequest(data=document, domain=domain)
    return (await controller.stub.UploadSbom(iter([request]), **caller)).sbom


async def exposure_once_read(controller: Controller, domain: str, field: str) -> None:
    """Waits until the one node of a domain is counted in this field."""
    request = artifact_pb2.FindAffectedNodesRequest(purl="pkg:deb/debian/c1", domain=domain)
    async with asyncio.timeout(DEADLINE_S):
        while True:
            counts = (await controller.stub.FindAffectedNodes(request, **ADMIN)).counts
            if not counts.unknown_no_sbom and getattr(counts, field):
                return
            assert field == "affected" or not counts.affected
            await asyncio.sleep(0.01)


async def test_another_domains_blob_appears_not_to_exist(root: Controller) -> None:
    assert await download(root, ADMIN) == DOCUMENT
    other = sha256_digest(b"nobody has this")
    error = await expect_rpc_error(download(root, ALICE))
    assert error.code is grpc.StatusCode.NOT_FOUND
    assert error.message.replace(DIGEST, other) == (await expect_rpc_error(download(root, ALICE, other))).message


async def test_referencing_another_domains_blob_in_an_inventory_grants_no_access(root: Controller) -> None:
    await exposure_once_read(root, THEIRS, "affected")
    await name_document(root, OURS, "own")
    error = await expect_rpc_error(download(root, ALICE))
    assert error.code is grpc.StatusCode.NOT_FOUND
    await exposure_once_read(root, OURS, "unknown_not_read")

    await root.host.blobs.put(DIGEST, DOCUMENT, OURS)
    assert await download(root, ALICE) == DOCUMENT
    await exposure_once_read(root, OURS, "affected")


async def test_the_blobs_of_a_node_move_with_it(root: Controller) -> None:
    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/foreign", domain=OURS), **ADMIN)
    assert await download(root, ALICE) == DOCUMENT


async def test_artifact_cannot_be_verified_with_another_domains_sbom(root: Controller) -> None:
    async def findings(artifact: str) -> set[str]:
        spec = artifact_pb2.ArtifactSpec(
            kind="ARTIFACT_KIND_FILES", component="c", version=artifact, digest=DIGEST, sbom=sbom
        )
        request = artifact_pb2.CreateArtifactRequest(domain=OURS, artifact_id=artifact, spec=spec)
        verdict = (await root.stub.CreateArtifact(request, **ALICE)).artifact.verdict
        return {finding.reason for finding in verdict.findings}

    sbom = await upload(root, ADMIN, THEIRS)
    assert "SBOM_NOT_STORED" in await findings("named")
    error = await expect_rpc_error(download(root, ALICE))
    assert error.code is grpc.StatusCode.NOT_FOUND

    await upload(root, ALICE, OURS)
    assert "SBOM_NOT_STORED" not in await findings("uploaded")
    assert await download(root, ALICE) == DOCUMENT


@pytest.mark.parametrize("domain", ["", "global", THEIRS, "missing"])
async def test_operator_cannot_upload_for_other_domains(root: Controller, domain: str) -> None:
    document = cyclonedx_sbom(4)
    error = await expect_rpc_error(upload(root, ALICE, domain, document))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED
    assert await root.host.blobs.missing([sha256_digest(document)])


async def test_operator_cannot_upload_to_an_upstream_controller(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add(OURS, "global")
        await start_with_rbac(tree)
        await until(zone.session_up, "the session")
        await bind_alice(root)
        error = await expect_rpc_error(upload(root, ALICE, OURS))
        assert error.code is grpc.StatusCode.PERMISSION_DENIED
        await upload(zone, ALICE, OURS)


async def test_a_child_gets_only_the_chunks_of_domains_that_it_shares(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        tree.add(OURS, "global")
        tree.add(THEIRS, "global")
        await root.start()
        known = root.replica.state.authority.records
        await until(lambda: OURS in known and THEIRS in known, "the domains")
        await root.host.blobs.put(DIGEST, DOCUMENT, THEIRS)
        for domain, gets in ((OURS, False), (THEIRS, True)):
            child = ScriptedChild(root, f"{domain}-control", domain)
            await child.begin()
            for claimed in (THEIRS, OURS, "global", ""):
                await child.send(want_chunks={"domain": claimed, "digests": [DIGEST]})
                chunk = await child.receive("chunk")
                assert bool(chunk.data) == (gets and claimed == THEIRS)
            child.call.cancel()


async def test_referencing_another_domains_chunk_grants_no_ownership_at_any_level(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        ours, theirs = tree.add(OURS, "region"), tree.add(THEIRS, "region")
        await tree.start()
        for zone, is_stored in ((theirs, True), (ours, False)):
            stream = await write_inventory(zone, f"{zone.domain}-1", DOCUMENT, stored=is_stored)
            await until(partial(acknowledged_sequence, region, stream), "the acknowledgement at the top")
        for place in (region, root):
            blobs = place.host.blobs
            assert await blobs.get_owned(ContentClaim(THEIRS, DIGEST)) == DOCUMENT
            with pytest.raises(ChunkMissing):
                await blobs.get_owned(ContentClaim(OURS, DIGEST))
