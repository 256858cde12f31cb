"""Tests that a node's SBOMs include its host SBOM and the SBOMs of its measured releases."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.features.supply.sboms import exposure, lineage
from controller.features.supply.sboms.exposure import RANK, DocumentRanks, NodeDocuments
from controller.features.supply.sboms.store import PackageMatches
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NodeSummary
from souverix.payloads.platforms import platform_list
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    FIXED,
    HOST,
    LOG4J,
    VULNERABLE,
    add_node,
    declare_release,
    release_digest,
    report_components,
    upload_sbom,
    wait_for_exposures,
    web_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

ARTIFACT = "domains/global/artifacts/web-1"


async def test_release_package_is_found_by_measured_digest(root: Controller) -> None:
    await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
    await declare_release(root, "global", "2", sbom=await upload_sbom(root, FIXED))
    await declare_release(root, "global", "3")
    for node, components in {
        "old": [web_state("1"), web_state("7", name="modem", digest="")],
        "mislabelled": [web_state("2", digest=release_digest("1"))],
        "fixed": [web_state("2")],
        "bare": [],
        "unmeasured": [web_state("2", digest="")],
        "damaged": [web_state("2", damage="a file has changed")],
        "undeclared": [web_state("2", digest=release_digest("other"))],
        "undescribed": [web_state("3")],
        "beside": [web_state("2"), web_state("7", name="modem")],
    }.items():
        await add_node(root, node)
        await report_components(root, node, *components)

    reply = await wait_for_exposures(
        root,
        old="AFFECTED",
        mislabelled="AFFECTED",
        unmeasured="UNKNOWN_NOT_MEASURED",
        damaged="UNKNOWN_NOT_MEASURED",
        undeclared="UNKNOWN_NO_SBOM",
        undescribed="UNKNOWN_NO_SBOM",
        beside="UNKNOWN_NO_SBOM",
    )
    assert reply.counts == artifact_pb2.ExposureCounts(
        nodes=9, affected=2, not_affected=2, unknown_not_measured=2, unknown_no_sbom=3
    )
    old = next(node for node in reply.nodes if node.node == "old")
    assert list(old.components) == [
        artifact_pb2.ComponentExposure(exposure="EXPOSURE_NOT_AFFECTED", sbom_digest=sha256_digest(HOST)),
        artifact_pb2.ComponentExposure(
            component="web",
            exposure="EXPOSURE_AFFECTED",
            purls=[f"{LOG4J}@2.14.1"],
            sbom_digest=sha256_digest(VULNERABLE),
            artifact=ARTIFACT,
        ),
        artifact_pb2.ComponentExposure(component="modem", exposure="EXPOSURE_UNKNOWN_NOT_MEASURED"),
    ]


async def test_each_platform_has_its_own_sbom(root: Controller) -> None:
    files = {architecture: release_digest(architecture) for architecture in ("amd64", "arm64")}
    platforms: Any = [{"platform": {"architecture": a}, "digest": d} for a, d in files.items()]
    platforms[1]["sbom"] = await upload_sbom(root, VULNERABLE)
    digest = sha256_digest(platform_list(files.items()).encode())
    common = await upload_sbom(root, FIXED)
    await declare_release(root, "global", "1", digest=digest, platforms=platforms, sbom=common)
    for node, content in files.items():
        await add_node(root, node)
        await report_components(root, node, web_state("1", digest=content))
    await wait_for_exposures(root, arm64="AFFECTED")


async def test_results_reflect_artifact_changes(root: Controller) -> None:
    await add_node(root, "n")
    await report_components(root, "n", web_state("1"))
    await wait_for_exposures(root, n="UNKNOWN_NO_SBOM")
    await declare_release(root, "global", "1", sbom=await upload_sbom(root, FIXED))
    await wait_for_exposures(root)

    async def change(sbom: Any) -> None:
        artifact = artifact_pb2.Artifact(name=ARTIFACT, spec={"sbom": sbom})
        mask: Any = {"paths": ["spec.sbom"]}
        await root.stub.UpdateArtifact(artifact_pb2.UpdateArtifactRequest(artifact=artifact, update_mask=mask))

    await change(vulnerable := await upload_sbom(root, VULNERABLE))
    await wait_for_exposures(root, n="AFFECTED")
    del vulnerable.chunks[1]
    await change(vulnerable)
    await wait_for_exposures(root, n="UNKNOWN_INVALID_SBOM")
    await root.stub.DeleteArtifact(artifact_pb2.DeleteArtifactRequest(name=ARTIFACT, force=True))
    await wait_for_exposures(root, n="UNKNOWN_NO_SBOM")


async def test_lineage_includes_and_compares_releases(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "MAX_VERSIONS", 3)
    await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
    await declare_release(root, "global", "2", sbom=await upload_sbom(root, FIXED))
    spec: Any = {"kind": "ARTIFACT_KIND_FILES", "component": "db", "version": "5"}
    spec |= {"digest": release_digest("5"), "sbom": await upload_sbom(root, HOST)}
    await root.stub.CreateArtifact(artifact_pb2.CreateArtifactRequest(domain="global", artifact_id="db", spec=spec))
    await add_node(root, "n")

    async def ask(**fields: Any) -> Any:
        return await root.stub.GetSbomLineage(artifact_pb2.GetSbomLineageRequest(node="n", **fields))

    async def recorded(*components: node_pb2.ComponentState) -> None:
        async def is_newest() -> bool:
            newest = [release.software_version for release in (await ask()).releases[:1]]
            return newest == [components[0].version]

        await report_components(root, "n", *components)
        await until(is_newest, "the lineage")

    await recorded(db := web_state("5", name="db"))
    for version in "212":
        await recorded(web_state(version), db, web_state("7", name="modem"))

    reply = await ask(component="web")
    assert [(v.component, v.software_version) for v in reply.releases] == [("web", "2"), ("web", "1"), ("db", "5")]
    assert [version.digest for version in reply.versions] == [sha256_digest(HOST)]
    assert list(reply.unknown_components) == ["modem"]
    assert list(reply.changes) == [
        artifact_pb2.ComponentChange(purl=LOG4J, versions_before=["2.14.1"], versions_after=["2.17.1"])
    ]
    assert not (await ask()).compared
    assert "modem" in (await expect_rpc_error(ask(component="modem"))).message
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n"))).node
    assert [entry.component for entry in node.trust.sbom_lineage] == ["n", "web", "web", "db"]


#: Four documents, one that was added after the query, and the values in place of a number.
DOCUMENTS = st.integers(exposure.NOT_MEASURED, 4)


@given(st.lists(st.tuples(st.integers(0, 3), DOCUMENTS, st.lists(DOCUMENTS, max_size=3))))
def test_shared_document_sets_match_per_document_evaluation(changes: list[tuple[int, int, list[int]]]) -> None:
    affected, unknown, uncovered, _ = np.eye(4, dtype=np.bool_)
    ranks = DocumentRanks(PackageMatches(affected, unknown, uncovered, (), 4))
    columns = NodeColumns()
    for row in range(5):
        columns.put(f"n{row}", NodeSummary(domain="ours" if row < 4 else "theirs"))
    plain = {row: [exposure.NOT_READ] for row in range(4)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(exposure, "SPARE_SETS", 1)
        nodes = NodeDocuments(columns)
        for row, host, releases in changes:
            nodes.put_host(np.array([row]), host, 0)
            nodes.put_releases(np.array([row]), releases)
            plain[row] = [host, *releases]
    expected = [max(RANK[ranks.exposure(d)] for d in documents) for documents in plain.values()]
    assert nodes.evaluate(ranks, columns.in_domains({"ours"})).tolist() == [*expected, exposure.UNSELECTED]
