"""Tests finding nodes by component, version, serial and batch over gRPC."""

import asyncio
import hashlib
import json
from typing import Any

import grpc

from controller.scheduling.throttle import BURST_PASSES
from federation.events.aspects import INVENTORY
from souverix.v1 import artifact_pb2, node_pb2, observation_pb2
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.features.supply.signers import NOW_MS
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S


def bom_of(**versions: str) -> bytes:
    components = [
        {"type": "library", "name": name, "purl": f"pkg:deb/debian/{name}@{version}"}
        for name, version in versions.items()
    ]
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}
    return json.dumps(document).encode()


async def who_runs(root: Controller, range_: str, purl: str = "pkg:deb/debian/openssl", **more: Any) -> Any:
    request = artifact_pb2.FindAffectedNodesRequest(purl=purl, version_range=range_, **more)
    return await root.stub.FindAffectedNodes(request)


async def wait_for_complete_reply(root: Controller, holds: Any) -> Any:
    async with asyncio.timeout(DEADLINE_S):
        while not holds(reply := await who_runs(root, "<3.0.11", include_unknown=True)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return reply


async def test_a_query_reflects_the_latest_write_of_a_stream(root: Controller) -> None:
    for number in range(1, 3 * BURST_PASSES):
        await report_sbom(root, f"n{number}", bom_of(openssl=f"2.{number}"))
        assert len((await who_runs(root, "<3")).nodes) == number


async def test_nodes_running_a_component_are_found_and_unknown_nodes_are_counted(root: Controller) -> None:
    await report_sbom(root, "old", bom_of(openssl="3.0.9", bash="5"))
    await report_sbom(root, "new", bom_of(openssl="3.0.11"))
    await report_sbom(root, "other", bom_of(bash="5"))
    await report_sbom(root, "silent", None)
    await report_sbom(root, "away", bom_of(openssl="3.0.8"), held=False)
    await report_sbom(root, "broken", b'{"bomFormat": "CycloneDX", "specVersion": "1.6", "x": 1}')
    await root.clock.advance(seconds=10)

    reply = await wait_for_complete_reply(root, lambda r: r.counts.unknown_not_read == 1 and r.counts.nodes == 6)

    assert [n.node for n in reply.nodes] == ["away", "broken", "old", "silent"]
    assert {n.node: n.exposure for n in reply.nodes} == {
        "away": artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ,
        "broken": artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM,
        "old": artifact_pb2.EXPOSURE_AFFECTED,
        "silent": artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM,
    }
    counts = reply.counts
    assert (counts.affected, counts.not_affected, counts.unknown_no_sbom) == (1, 2, 1)
    assert (counts.unknown_invalid_sbom, counts.unknown_version) == (1, 0)
    old = reply.nodes[2]
    assert list(old.purls) == ["pkg:deb/debian/openssl@3.0.9"]
    assert old.sbom_time.ToMilliseconds() == NOW_MS + 1
    assert (reply.version_scheme, old.domain) == ("deb", "global")
    plain = await who_runs(root, "<3.0.11")
    assert [n.node for n in plain.nodes] == ["old"]


async def test_results_are_paginated_and_invalid_queries_are_rejected(root: Controller) -> None:
    for node in ("a", "b", "c"):
        await report_sbom(root, node, bom_of(openssl="1.0"))
    await wait_for_complete_reply(root, lambda r: r.counts.affected == 3)
    first = await who_runs(root, "", page_size=2)
    second = await who_runs(root, "", page_size=2, page_token=first.next_page_token)
    assert [n.node for n in (*first.nodes, *second.nodes)] == ["a", "b", "c"]
    assert second.next_page_token == ""
    for purl, range_, field in (("open ssl", "", "purl"), ("pkg:deb/a/b", "=<1", "version_range")):
        error = await expect_rpc_error(who_runs(root, range_, purl))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_nodes_with_an_unknown_version_scheme_are_reported_as_unknown(root: Controller) -> None:
    document = json.loads(bom_of())
    document["components"] = [{"type": "library", "name": "x", "purl": "pkg:generic/x@7"}]
    await report_sbom(root, "odd", json.dumps(document).encode())
    await wait_for_complete_reply(root, lambda r: r.counts.unknown_not_covered == 1)
    reply = await who_runs(root, "<9", "pkg:generic/x", include_unknown=True)
    assert (reply.version_scheme, reply.counts.unknown_version) == ("", 1)
    assert list(reply.nodes[0].purls) == ["pkg:generic/x@7"]
    assert (await who_runs(root, "", "pkg:generic/x")).counts.affected == 1


async def test_wrong_chunks_for_a_digest_do_not_affect_other_nodes(root: Controller) -> None:
    good = bom_of(openssl="3.0.9")
    digest = f"sha256:{hashlib.sha256(good).hexdigest()}"
    other = bom_of(bash="1")
    other_digest = f"sha256:{hashlib.sha256(other).hexdigest()}"
    await root.host.blobs.put(other_digest, other, "global")
    await report_sbom(root, "liar", None)
    inventory = observation_pb2.Inventory()
    value = inventory.blobs.add(name="sbom", digest=digest, size_bytes=len(other))
    value.chunks.add(digest=other_digest, size_bytes=len(other))
    await root.replica.journal().submit(
        lambda p: p.write("global", "nodes/liar", INVENTORY, inventory, principal="node:liar")
    )
    await wait_for_complete_reply(root, lambda r: r.counts.unknown_invalid_sbom == 1)
    await report_sbom(root, "honest", good)
    reply = await wait_for_complete_reply(root, lambda r: r.counts.affected >= 1)
    assert "honest" in [n.node for n in reply.nodes if n.exposure == artifact_pb2.EXPOSURE_AFFECTED]


async def test_node_sbom_lineage_is_stored_and_compared(root: Controller) -> None:
    first = await report_sbom(root, "n1", bom_of(openssl="3.0.9", bash="5"))
    await wait_for_complete_reply(root, lambda r: r.counts.affected == 1)
    request = artifact_pb2.GetSbomLineageRequest(node="n1")

    async def lineage(length: int) -> artifact_pb2.GetSbomLineageResponse:
        async with asyncio.timeout(DEADLINE_S):
            while len((reply := await root.stub.GetSbomLineage(request)).versions) < length:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        found: artifact_pb2.GetSbomLineageResponse = reply
        return found

    await lineage(1)
    second = await report_sbom(root, "n1", bom_of(openssl="3.0.11", curl="8"), 2)
    await wait_for_complete_reply(root, lambda r: r.counts.not_affected == 1)
    reply = await lineage(2)
    assert [v.digest for v in reply.versions] == [second, first]
    assert [v.component_count for v in reply.versions] == [2, 2]
    assert reply.compared
    assert [(c.purl, list(c.versions_before), list(c.versions_after)) for c in reply.changes] == [
        ("pkg:deb/debian/bash", ["5"], []),
        ("pkg:deb/debian/curl", [], ["8"]),
        ("pkg:deb/debian/openssl", ["3.0.9"], ["3.0.11"]),
    ]
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert [entry.sbom_hash for entry in node.trust.sbom_lineage] == [second, first]
    assert node.supply_chain.software.sbom_hash == second
