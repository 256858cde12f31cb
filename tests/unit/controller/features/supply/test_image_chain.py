"""Tests that an image is VERIFIED only if its manifests, image IDs and layers match the signed digest."""

from pathlib import Path
from typing import Any

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply import verifier
from controller.fleet.supply.installed import InstalledComponent, verify_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.trust.evidence.envelopes import COSIGN_TYPE
from souverix.v1 import artifact_pb2, payload_pb2, release_pb2, supply_chain_pb2
from tests.support.builders.images import Blobs
from tests.unit.controller.features.supply.artifact_steps import (
    UNVERIFIABLE,
    VERIFIED,
    create_artifact,
    verify_controller,
    wait_for_artifact,
)
from tests.unit.controller.features.supply.signers import in_toto_statement, signed_envelope, trusted_signer
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import ADMIN
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

BUILDER = CryptoSigner.generate_ed25519()
SIGNER = trusted_signer(BUILDER, artifact_pb2.SIGNER_USE_PAYLOAD)
BLOBS = Blobs()
SIGNED, OTHER = (
    BLOBS.index(*(BLOBS.manifest(architecture, layer) for architecture in ("amd64", "arm64")))
    for layer in (b"signed", b"other")
)


def content(digest: str, architecture: str) -> release_pb2.PlatformContent:
    """The content of an image, declared as that of the signed one."""
    image = BLOBS.image(digest, architecture)
    digests = (SIGNED, *(blob.digest for blob in image.blobs[1:]))
    return release_pb2.PlatformContent(
        platform={"architecture": architecture},
        digest=image.manifest.digest,
        image_id=image.id,
        payloads=[{"digest": digest, "size_bytes": len(BLOBS[digest])} for digest in digests],
    )


def signed_image(*contents: release_pb2.PlatformContent) -> artifact_pb2.ArtifactSpec:
    return artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_CONTAINER_IMAGE",
        component="web",
        version="2.0",
        digest=SIGNED,
        platforms=contents,
        envelopes=[signed_envelope(BUILDER, in_toto_statement(COSIGN_TYPE, {}, SIGNED.partition(":")[2]))],
    )


async def upload(controller: Controller, **call: Any) -> None:
    for digest, data in BLOBS.items():
        request = payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(data), data=data)
        await controller.stub.UploadPayload(iter([request]), **call)


async def test_wrong_manifest_image_id_platform_or_layer_fails_verification(root: Controller) -> None:
    await verify_controller(root, SIGNER)
    await upload(root)
    other = content(OTHER, "amd64")
    false_id, false_platform, no_layer = (content(SIGNED, "amd64") for _ in range(3))
    false_id.image_id = other.image_id
    false_id.payloads.append(other.payloads[2])
    false_platform.platform.architecture = "riscv64"
    del no_layer.payloads[-1]
    for false in (other, false_id, false_platform, no_layer):
        declared = signed_image(content(SIGNED, "arm64"), false)
        verdict = (await create_artifact(root, declared, validate_only=True)).verdict
        assert verdict.state == artifact_pb2.VERIFICATION_STATE_FAILED
        finding = verdict.findings[-1]
        assert (finding.evidence, finding.reason) == ("platforms[1]", "IMAGE_MISMATCH")


async def test_image_is_verified_once_its_documents_are_available(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifier, "MAX_RECHECK_INTERVAL_S", 0.05)
    await verify_controller(root, SIGNER)
    verdict = (await create_artifact(root, signed_image(content(SIGNED, "amd64")))).verdict
    assert (verdict.state, verdict.findings[-1].reason) == (UNVERIFIABLE, "IMAGE_NOT_STORED")
    await upload(root)
    await wait_for_artifact(root, lambda artifact: artifact.verdict.state == VERIFIED)


@pytest.mark.parametrize(("digest", "verdict"), [(SIGNED, "VERIFIED"), (OTHER, "UNVERIFIED")])
async def test_platform_listed_only_in_a_second_artifact_uses_that_artifacts_verdict(
    root: Controller, digest: str, verdict: str
) -> None:
    await verify_controller(root, SIGNER)
    await upload(root)
    await create_artifact(root, signed_image(content(SIGNED, "amd64")), "a")
    await create_artifact(root, signed_image(arm64 := content(digest, "arm64")), "b")
    installed = InstalledComponent("web", "2.0", arm64.image_id)
    found, _ = verify_component(SupplyPolicyEvaluator(root.state, 0), "global", installed)
    assert supply_chain_pb2.ComponentVerdict.Name(found) == f"COMPONENT_VERDICT_{verdict}"


async def test_zone_reads_documents_uploaded_upstream(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await tree.start()
        await until(lambda: len(root.state.authority.records) == 2, "the domains")
        await upload(root, **ADMIN)
        policy = artifact_pb2.UpdateSupplyPolicyRequest(
            policy={"name": "domains/zone/supply-policy", "spec": {"signers": [SIGNER]}},
            update_mask={"paths": ["spec"]},
        )
        await zone.stub.UpdateSupplyPolicy(policy, **ADMIN)
        request = artifact_pb2.CreateArtifactRequest(
            domain="zone", artifact_id="web", spec=signed_image(content(SIGNED, "amd64"))
        )
        reply = await root.stub.CreateArtifact(request, **ADMIN)
        assert reply.artifact.verdict.state == VERIFIED
