"""Controllers create deltas between component releases, subject to access checks and a budget."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.auth.caller import Caller
from controller.features.supply import payloads
from controller.features.supply.payloads import PayloadMethods
from souverix.agent.v1 import delta_pb2
from souverix.payloads.errors import PayloadNotFound
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, payload_pb2
from tests.support.builders.tar_releases import release
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.neighbours import ADMIN, ALICE, OURS, THEIRS, serve_sibling_domains


class RootHarness:
    """The root controller, as seen by the machines in its domains."""

    def __init__(self, controller: Controller) -> None:
        self._place, host = controller, controller.host
        self._methods = PayloadMethods(
            controller.replica, host.payloads, host.payload_rights, host.blobs, lambda _: None
        )

    async def publish(self, number: int, owner: str, component: str = "c") -> str:
        """Uploads a release for a domain, and declares it there. Returns its digest."""
        content = release(number, 100_000)
        digest = sha256_digest(content)
        upload = payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(content), data=content, domain=owner)
        await self._place.stub.UploadPayload(iter([upload]), **ADMIN)
        await self.declare(number, digest, owner, component, ADMIN)
        return digest

    async def declare(self, number: int, digest: str, domain: str, component: str, user: Any) -> None:
        spec = artifact_pb2.ArtifactSpec(
            kind="ARTIFACT_KIND_FILES", component=component, version=str(number), digest=digest
        )
        request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=f"a{number}", spec=spec)
        await self._place.stub.CreateArtifact(request, **user)

    async def find(self, domain: str, digest: str, *bases: str) -> delta_pb2.Delta:
        request = delta_pb2.FindDeltaRequest(digest=digest, base_digests=bases)
        return (await self._methods.find_delta(request, _node_of(domain))).delta

    async def download(self, domain: str, digest: str) -> None:
        request = payload_pb2.DownloadPayloadRequest(digest=digest)
        assert [reply async for reply in self._methods.download_payload(request, _node_of(domain))]


def _node_of(domain: str) -> Caller:
    return Caller("node:x", "", issued_by=domain)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[RootHarness]:
    async with serve_sibling_domains(tmp_path) as controller:
        yield RootHarness(controller)


async def test_delta_requires_access_to_both_releases(root: RootHarness) -> None:
    shared, secret = await root.publish(1, "global"), await root.publish(2, THEIRS)
    await root.declare(2, secret, OURS, "c", ALICE)  # Naming a digest grants no access.
    deltas = [await root.find(THEIRS, shared, secret), await root.find(THEIRS, secret, shared)]

    assert not (await root.find(OURS, shared, secret)).digest
    with pytest.raises(PayloadNotFound):
        await root.find(OURS, secret, shared)
    for delta in deltas:
        await root.download(THEIRS, delta.digest)
        with pytest.raises(PayloadNotFound):
            await root.download(OURS, delta.digest)


async def test_the_base_is_a_release_of_the_same_component(root: RootHarness) -> None:
    old, new = await root.publish(1, "global"), await root.publish(2, "global")
    other = await root.publish(3, "global", component="d")
    assert (await root.find(OURS, new, "sha256:../x", other, new, old)).base_digest == old
    assert not (await root.find(OURS, other, old, new)).digest


async def test_exhausting_one_subtrees_budget_does_not_affect_another(
    root: RootHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payloads, "DELTA_BURST", 1)
    monkeypatch.setattr(payloads, "DELTA_INTERVAL_S", 1e9)
    old, new = await root.publish(1, "global"), await root.publish(2, "global")
    assert (await root.find(THEIRS, new, old)).digest
    assert not (await root.find(THEIRS, old, new)).digest
    assert (await root.find(OURS, old, new)).digest
    assert (await root.find(THEIRS, old, new)).digest
