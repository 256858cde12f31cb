"""Tests that machines can download only payloads that were uploaded for their domain or declared by an
upstream owner.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.auth.caller import Caller
from controller.features.supply.payloads import PayloadMethods
from souverix.payloads.errors import PayloadNotFound, PayloadUnavailable
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, controller_pb2, node_pb2, payload_pb2
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import (
    ADMIN,
    ALICE,
    OURS,
    THEIRS,
    bind_alice,
    serve_sibling_domains,
    start_with_rbac,
)
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

CONTENT = b"the content of an artifact"
DIGEST = sha256_digest(CONTENT)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_sibling_domains(tmp_path) as controller:
        yield controller


async def upload(controller: Controller, domain: str = "") -> None:
    request = payload_pb2.UploadPayloadRequest(digest=DIGEST, size_bytes=len(CONTENT), data=CONTENT, domain=domain)
    await controller.stub.UploadPayload(iter([request]), **ADMIN)


async def declare(controller: Controller, caller: Any, domain: str) -> Any:
    spec = artifact_pb2.ArtifactSpec(kind="ARTIFACT_KIND_FILES", component="c", version="1", digest=DIGEST)
    request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id="a", spec=spec)
    return (await controller.stub.CreateArtifact(request, **caller)).artifact


async def gets(controller: Controller, domain: str, kind: str = "node") -> bool:
    """Returns whether a machine with a certificate from the domain can download the payload."""
    host = controller.host
    methods = PayloadMethods(controller.replica, host.payloads, host.payload_rights, host.blobs, lambda _: None)
    caller = Caller(f"{kind}:x", "", issued_by=domain)
    request = payload_pb2.DownloadPayloadRequest(digest=DIGEST)
    try:
        pieces = [piece async for piece in methods.download_payload(request, caller)]
    except PayloadNotFound:
        return False
    return CONTENT in b"".join(pieces)


@pytest.mark.parametrize("kind", ["node", "relay", "controller"])
async def test_machines_cannot_download_a_sibling_domains_payload(root: Controller, kind: str) -> None:
    await upload(root)
    await declare(root, ADMIN, THEIRS)
    assert await gets(root, THEIRS, kind)
    assert not await gets(root, OURS, kind)


async def test_uploading_grants_access_but_declaring_an_artifact_does_not(root: Controller) -> None:
    await upload(root, THEIRS)
    artifact = await declare(root, ALICE, OURS)
    assert not await gets(root, OURS)
    artifact.spec.labels["seen"] = "yes"
    await root.stub.UpdateArtifact(artifact_pb2.UpdateArtifactRequest(artifact=artifact), **ADMIN)
    assert not await gets(root, OURS)
    await upload(root, OURS)
    assert await gets(root, OURS)


async def test_upstream_artifact_grants_access_while_it_exists(root: Controller) -> None:
    await upload(root)
    assert not await gets(root, OURS)
    artifact = await declare(root, ADMIN, "global")
    assert await gets(root, OURS)
    await root.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=artifact.name), **ADMIN)
    assert not await gets(root, OURS)


async def test_region_forwards_a_payload_only_to_its_owners(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        for domain in (OURS, THEIRS):
            tree.add(domain, "region")
        await tree.start()
        await until(lambda: len(root.replica.state.authority.records) == 4, "the domains")
        await upload(root, THEIRS)
        await declare(tree[OURS], ALICE, OURS)
        await until(lambda: region.replica.state.iter_subjects(OURS, "artifacts"), "the artifact")
        assert await gets(region, THEIRS, "controller")
        assert not await gets(region, OURS, "controller")

        await root.stop()
        assert await gets(region, THEIRS, "controller")
        with pytest.raises(PayloadUnavailable):
            await gets(region, OURS, "controller")


async def export(controller: Controller, domain: str) -> tuple[bytes, dict[str, int]]:
    """Returns a bundle for a child, and the state of each payload that the child needs."""
    request = controller_pb2.ExportBundleRequest(audience=f"{domain}-control", full=True)
    replies = [reply async for reply in controller.stub.ExportBundle(request, **ADMIN)]
    states = {payload.digest: payload.state for payload in replies[-1].summary.payloads}
    return b"".join(reply.data for reply in replies), states


async def desire(controller: Controller, caller: Any, domain: str) -> None:
    request = node_pb2.CreateNodeRequest(domain=domain, desired_state={"components": {"c": {"target_version": "1"}}})
    await controller.stub.CreateNode(request, **caller)


async def test_bundle_omits_payloads_that_its_recipient_only_references(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        for domain in (OURS, THEIRS):
            tree.add(domain, "global", master=root.name)
        await start_with_rbac(tree)
        await bind_alice(root)
        await upload(root, THEIRS)
        for domain, caller in ((OURS, ALICE), (THEIRS, ADMIN)):
            await declare(root, caller, domain)
            await desire(root, caller, domain)
        assert (await export(root, OURS))[1] == {DIGEST: payload_pb2.PAYLOAD_STATE_ABSENT}
        assert (await export(root, THEIRS))[1] == {DIGEST: payload_pb2.PAYLOAD_STATE_PRESENT}


async def test_bundle_includes_payload_owners(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        for domain in (OURS, THEIRS):
            tree.add(domain, "region", master=root.name)
        await tree.start()
        await until(lambda: len(root.replica.state.authority.records) == 4, "the domains")
        await upload(root, THEIRS)
        await declare(root, ADMIN, THEIRS)
        await desire(root, ADMIN, THEIRS)
        bundle, _ = await export(root, "region")
        await root.stop()
        brought = iter([controller_pb2.ImportBundleRequest(data=bundle)])
        await result_of(region.stub.ImportBundle(brought, **ADMIN))
        assert await gets(region, THEIRS, "controller")
        with pytest.raises(PayloadUnavailable):
            await gets(region, OURS, "controller")
