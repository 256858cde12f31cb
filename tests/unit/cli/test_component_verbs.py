"""CLI output for package queries, including incomplete results."""

from souverix.v1 import artifact_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

LOG4J = "pkg:maven/org.apache.logging.log4j/log4j-core"


async def test_source_package_query_abbreviates_the_binary_package_list(
    serve: Serve, controller: ScriptedController
) -> None:
    node = artifact_pb2.NodeExposure(node="n1", components=[{"purls": [f"pkg:deb/debian/lib{n}@1" for n in range(5)]}])
    reply = artifact_pb2.FindAffectedNodesResponse(nodes=[node])
    controller.on(artifact_pb2.FindAffectedNodesRequest, reply)
    address = await serve(controller)
    result = await ctl("get", "affected-nodes", "pkg:deb/debian/gcc-12?arch=source", "--server", address)
    assert "pkg:deb/debian/lib2@1 and 2 more" in result.out
    assert "lib3" not in result.out


async def test_package_query_reports_unknown_nodes_and_the_reason(serve: Serve, controller: ScriptedController) -> None:
    counts = artifact_pb2.ExposureCounts(nodes=4, not_affected=1, unknown_not_covered=3)
    node = artifact_pb2.NodeExposure(node="n1", exposure=artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED)
    controller.on(
        artifact_pb2.FindAffectedNodesRequest,
        artifact_pb2.FindAffectedNodesResponse(counts=counts),
        artifact_pb2.FindAffectedNodesResponse(counts=counts, nodes=[node]),
    )
    address = await serve(controller)
    plain = await ctl("get", "affected-nodes", LOG4J, "[2.0,2.17.1)", "--server", address)
    assert "0 of 4 nodes affected, 1 unaffected" in plain.out
    assert "unknown: 3 with an SBOM that does not cover this package type" in plain.out
    assert "use --unknown to list" in plain.err
    named = await ctl("get", "affected-nodes", LOG4J, "[2.0,2.17.1)", "--unknown", "--server", address)
    assert "n1" in named.out
    assert "UNKNOWN_NOT_COVERED" in named.out
    assert "use --unknown to list" not in named.err
    first, second = controller.requests(artifact_pb2.FindAffectedNodesRequest)
    assert (first.version_range, second.include_unknown) == ("[2.0,2.17.1)", True)


async def test_package_query_shows_the_component_that_contains_the_package(
    serve: Serve, controller: ScriptedController
) -> None:
    node = artifact_pb2.NodeExposure(node="n1", exposure="EXPOSURE_AFFECTED")
    node.components.add(exposure="EXPOSURE_UNKNOWN_NOT_COVERED")
    node.components.add(component="web", exposure="EXPOSURE_AFFECTED", purls=[f"{LOG4J}@2.14.1"])
    counts = artifact_pb2.ExposureCounts(
        nodes=5, affected=1, unknown_no_sbom=2, unknown_not_measured=1, unknown_not_covered=1
    )
    reply = artifact_pb2.FindAffectedNodesResponse(nodes=[node], counts=counts)
    controller.on(artifact_pb2.FindAffectedNodesRequest, reply)
    result = await ctl("get", "affected-nodes", "log4j-core", "--server", await serve(controller))
    assert f"AFFECTED web {LOG4J}@2.14.1" in " ".join(result.out.split())
    assert "unknown: 2 without an SBOM, 1 with an unmeasured component" in result.out
    assert "use a package URL to also identify" in result.err


async def test_lineage_shows_host_releases_and_missing_data(serve: Serve, controller: ScriptedController) -> None:
    reply = artifact_pb2.GetSbomLineageResponse(
        versions=[{"digest": "sha256:aa"}],
        releases=[{"digest": f"sha256:{digits}", "component": "web"} for digits in ("bb", "cc")],
        unknown_components=["modem"],
    )
    controller.on(artifact_pb2.GetSbomLineageRequest, reply)
    result = await ctl("get", "sboms", "n1", "--component", "web", "--server", await serve(controller))
    assert [line.split()[0] for line in result.out.splitlines()[1:]] == ["(host)", "web", "web"]
    assert "cannot be compared" in result.err
    assert "running version of these components: modem" in result.err
    assert controller.requests(artifact_pb2.GetSbomLineageRequest)[0].component == "web"
