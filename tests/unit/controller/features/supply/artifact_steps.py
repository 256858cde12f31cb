"""Artifacts and SBOMs for tests: trusted signers, declarations and uploads."""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from federation.events.aspects import INVENTORY
from souverix.v1 import artifact_pb2, node_pb2, observation_pb2
from tests.unit.controller.features.supply.signers import NOW_MS
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

NAME = "domains/global/artifacts/rempart-1-4-7"
VERIFIED = artifact_pb2.VERIFICATION_STATE_VERIFIED
UNVERIFIABLE = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE


async def verify_controller(root: Controller, *signers: artifact_pb2.TrustedSigner, **fields: Any) -> Any:
    request = artifact_pb2.UpdateSupplyPolicyRequest(
        policy=artifact_pb2.SupplyPolicy(
            name="domains/global/supply-policy", spec=artifact_pb2.SupplyPolicySpec(signers=signers, **fields)
        ),
        update_mask=FieldMask(paths=["spec"]),
    )
    return (await root.stub.UpdateSupplyPolicy(request)).policy


async def create_artifact(
    root: Controller, declared: artifact_pb2.ArtifactSpec, id_: str = "rempart-1-4-7", **fields: Any
) -> Any:
    request = artifact_pb2.CreateArtifactRequest(domain="global", artifact_id=id_, spec=declared, **fields)
    return (await root.stub.CreateArtifact(request)).artifact


async def get_artifact(root: Controller) -> artifact_pb2.Artifact:
    reply = await root.stub.GetArtifact(artifact_pb2.GetArtifactRequest(name=NAME))
    artifact: artifact_pb2.Artifact = reply.artifact
    return artifact


async def wait_for_artifact(root: Controller, holds: Any) -> artifact_pb2.Artifact:
    async def matching() -> artifact_pb2.Artifact | None:
        artifact = await get_artifact(root)
        return artifact if holds(artifact) else None

    matched: artifact_pb2.Artifact = await until(matching, "the artifact")
    return matched


def upload_requests(data: bytes, size: int = 1000) -> Iterator[artifact_pb2.UploadSbomRequest]:
    for at in range(0, len(data), size):
        yield artifact_pb2.UploadSbomRequest(data=data[at : at + size])


def cyclonedx_sbom(count: int = 3) -> bytes:
    components = [{"type": "library", "name": f"c{n}", "purl": f"pkg:deb/debian/c{n}@1.{n}"} for n in range(count)]
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}
    return json.dumps(document).encode()


async def report_sbom(
    root: Controller, node: str, document: bytes | None, sequence: int = 1, *, held: bool = True
) -> str:
    """Adds a root domain node with an SBOM, as if its agent had reported it."""
    inventory = observation_pb2.Inventory(hostname=f"{node}-{sequence}")
    inventory.observe_time.FromMilliseconds(NOW_MS + sequence)
    digest = ""
    if document is not None:
        digest = f"sha256:{hashlib.sha256(document).hexdigest()}"
        inventory.blobs.add(name="sbom", digest=digest, size_bytes=len(document))
        if held:
            await root.host.blobs.put(digest, document, "global")
    if sequence == 1:
        request = node_pb2.CreateNodeRequest(domain="global", node_id=node, spec=node_pb2.NodeSpec())
        await root.stub.CreateNode(request)
    await root.replica.journal().submit(
        lambda p: p.write("global", f"nodes/{node}", INVENTORY, inventory, principal=f"node:{node}")
    )
    return digest
