"""Declares releases with SBOMs and nodes that run them, and queries their exposure to Log4Shell."""

import json
from typing import Any

from controller.config.sections import SyncSection
from federation.events.aspects import ACTUAL_STATE, INVENTORY
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, controller_pb2, node_pb2, observation_pb2
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

MANUAL = SyncSection(mode="manual")

LOG4J = "pkg:maven/org.apache.logging.log4j/log4j-core"


def complete_sbom(*purls: str, padding: int = 0) -> bytes:
    """An SBOM that covers all kinds of packages."""
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "components": [{"type": "library", "name": "x", "purl": purl} for purl in purls],
        "compositions": [{"aggregate": "complete"}],
    }
    return json.dumps(document).encode() + b" " * padding


HOST = complete_sbom("pkg:deb/debian/bash@5")
#: An SBOM that spans two chunks.
VULNERABLE = complete_sbom(f"{LOG4J}@2.14.1", padding=140_000)
FIXED = complete_sbom(f"{LOG4J}@2.17.1")


def release_digest(version: str) -> str:
    return sha256_digest(version.encode())


async def upload_sbom(controller: Controller, document: bytes, domain: str = "") -> Any:
    request = artifact_pb2.UploadSbomRequest(data=document, domain=domain)
    return (await controller.stub.UploadSbom(iter([request]))).sbom


async def declare_release(controller: Controller, domain: str, version: str, **spec: Any) -> None:
    """Declares a release of the component "web"."""
    spec = {"kind": "ARTIFACT_KIND_FILES", "digest": release_digest(version), **spec}
    request = artifact_pb2.CreateArtifactRequest(
        domain=domain,
        artifact_id=f"web-{version}",
        spec=artifact_pb2.ArtifactSpec(component="web", version=version, **spec),
    )
    await controller.stub.CreateArtifact(request)


async def add_node(controller: Controller, node: str, domain: str = "") -> None:
    """Adds a node whose host has no Java."""
    domain = domain or controller.domain
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain=domain, node_id=node))
    await controller.host.blobs.put(sha256_digest(HOST), HOST, domain)
    blob = observation_pb2.BlobRef(name="sbom", digest=sha256_digest(HOST), size_bytes=len(HOST))
    inventory = observation_pb2.Inventory(blobs=[blob])
    await controller.replica.journal().submit(
        lambda p: p.write(domain, f"nodes/{node}", INVENTORY, inventory, principal=f"node:{node}")
    )


def web_state(version: str, **fields: Any) -> node_pb2.ComponentState:
    fields = {"name": "web", "digest": release_digest(version), **fields}
    return node_pb2.ComponentState(version=version, **fields)


async def report_components(controller: Controller, node: str, *components: node_pb2.ComponentState) -> None:
    report = node_pb2.ActualState(components=components)
    await controller.replica.journal().submit(
        lambda p: p.write(controller.domain, f"nodes/{node}", ACTUAL_STATE, report, principal=f"node:{node}")
    )


async def wait_for_exposures(controller: Controller, **exposures: str) -> artifact_pb2.FindAffectedNodesResponse:
    """Waits until these nodes have these exposures, and all others are not affected."""
    request = artifact_pb2.FindAffectedNodesRequest(purl=LOG4J, version_range="[2.0,2.17.1)", include_unknown=True)
    expected = {n: artifact_pb2.Exposure.Value(f"EXPOSURE_{e}") for n, e in exposures.items()}

    async def matching() -> Any:
        reply = await controller.stub.FindAffectedNodes(request)
        return reply if {n.node: n.exposure for n in reply.nodes} == expected else None

    response: artifact_pb2.FindAffectedNodesResponse = await until(matching, f"{exposures} at {controller.domain}")
    return response


async def transfer_bundle(source: Controller, to: Controller) -> bytes:
    request = controller_pb2.ExportBundleRequest(audience=to.name)
    bundle = b"".join([reply.data async for reply in source.stub.ExportBundle(request)])
    await result_of(to.stub.ImportBundle(iter([controller_pb2.ImportBundleRequest(data=bundle)])))
    return bundle


async def start_disconnected(tree: Any) -> tuple[Controller, Controller]:
    """Starts a root, and a zone that connects only on demand."""
    root, zone = tree.add("global"), tree.add("zone", "global", sync=MANUAL)
    await tree.start()
    await until(lambda: zone.links.parent is None, "the end of the first session")
    return root, zone
