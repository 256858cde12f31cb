"""Blobs, such as a node's package list, follow the events that reference them up the tree."""

import json
from importlib import metadata
from typing import Any

import pytest
from grpc import StatusCode

from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.linux_host import LinuxHost
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import count_unacknowledged, raises_rpc_error


def package_list(at: Controller) -> Any:
    node = at.node("edge-1")
    return next(blob for blob in node.inventory.blobs if blob.name == "packages")


def download(at: Controller, digest: str, offset: int = 0) -> bytes:
    chunks = at.api.DownloadBlob(node_pb2.DownloadBlobRequest(digest=digest, offset=offset))
    return b"".join(chunk.data for chunk in chunks)


@pytest.mark.smoke("Supply chain")
def test_every_level_serves_the_package_list_and_sbom_of_a_node(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    real_packages = LinuxHost().packages()
    monkeypatch.setattr(SyntheticHost, "packages", lambda _: real_packages)
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.add_node("edge-1", zone)
    fleet.advance(seconds=10)

    blob = package_list(fleet.root)
    query = artifact_pb2.FindAffectedNodesRequest(purl="pkg:pypi/grpcio", domain="zone", version_range=">=0")
    for controller in (zone, region, fleet.root):
        content = download(controller, blob.digest)
        assert (sha256_digest(content), len(content)) == (blob.digest, blob.size_bytes)
        assert json.loads(content)
        assert download(controller, blob.digest, offset=1000) == content[1000:] != b""

        affected = controller.api.FindAffectedNodes(query)
        [node] = affected.nodes
        assert (node.node, node.purls) == ("edge-1", [f"pkg:pypi/grpcio@{metadata.version('grpcio')}"])
        assert node.HasField("sbom_time")
        assert affected.version_scheme == "pypi"
        assert controller.api.GetSbomLineage(artifact_pb2.GetSbomLineageRequest(node="edge-1")).versions
    assert count_unacknowledged(zone) == 0


def test_an_interrupted_blob_upload_resumes_in_the_next_session(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)

    # The region receives the event, but its request for the blob is lost.
    zone.drop_responses()
    fleet.add_node("edge-1", zone)
    digest = package_list(fleet.root).digest
    for controller in (region, fleet.root):
        with raises_rpc_error(StatusCode.NOT_FOUND, "NOT_FOUND"):
            download(controller, digest)
    assert count_unacknowledged(zone) > 0

    fleet.partition(zone)
    fleet.heal(zone)
    fleet.advance(seconds=10)
    for controller in (zone, region, fleet.root):
        assert sha256_digest(download(controller, digest)) == digest
    assert count_unacknowledged(zone) == 0


def test_unknown_and_malformed_digests_are_rejected(fleet: Fleet) -> None:
    with raises_rpc_error(StatusCode.NOT_FOUND, "NOT_FOUND"):
        download(fleet.root, "sha256:" + "0" * 64)
    with raises_rpc_error(StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"):
        download(fleet.root, "../../etc/passwd")
