"""Tests that a release's SBOM reaches only the controllers responsible for its nodes."""

from pathlib import Path
from typing import Any

import pytest

from souverix.internal.v1 import sync_pb2
from souverix.trust.documents import sha256_digest
from souverix.v1 import controller_pb2, domain_pb2, payload_pb2
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    FIXED,
    VULNERABLE,
    add_node,
    declare_release,
    release_digest,
    report_components,
    start_disconnected,
    transfer_bundle,
    upload_sbom,
    wait_for_exposures,
    web_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ScriptedChild, run_controller_tree
from tests.unit.controller.sync.blob_steps import write_domain_description
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


async def run_on(zone: Controller, node: str, version: str) -> None:
    await add_node(zone, node)
    await report_components(zone, node, web_state(version))


async def sync_now(zone: Controller) -> None:
    async for _ in zone.links.sync_now(10):
        pass


async def test_all_levels_can_answer_queries_wherever_the_release_is_declared(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, region = tree.add("global"), tree.add("region", "global")
        zone = tree.add("zone", "region")
        await tree.start()
        unused = await upload_sbom(root, FIXED)
        await declare_release(root, "global", "0", sbom=unused)
        await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
        await declare_release(zone, "zone", "2", sbom=await upload_sbom(zone, b" " + VULNERABLE))
        await run_on(zone, "a", "1")
        await run_on(zone, "b", "2")
        for controller in (root, region, zone):
            await wait_for_exposures(controller, a="AFFECTED", b="AFFECTED")
        assert await region.host.blobs.missing([unused.digest])


async def test_short_sessions_stay_open_for_sboms(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = await start_disconnected(tree)
        await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
        await declare_release(zone, "zone", "2", sbom=await upload_sbom(zone, b" " + VULNERABLE))
        await run_on(zone, "a", "1")
        await run_on(zone, "b", "2")

        async def nothing_is_missing() -> bool:
            await sync_now(zone)
            both = (VULNERABLE, b" " + VULNERABLE)
            stored = [
                p.host.blobs.owners.uploaded.find_owning_domains(sha256_digest(d)) for p in (root, zone) for d in both
            ]
            return all([await entry for entry in stored])

        await until(nothing_is_missing, "both SBOMs on both sides")
        for controller in (root, zone):
            await wait_for_exposures(controller, a="AFFECTED", b="AFFECTED")


async def test_bundles_include_sboms_with_payloads_with_artifacts_or_on_request(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = await start_disconnected(tree)
        piece = payload_pb2.UploadPayloadRequest(digest=release_digest("1"), size_bytes=1, data=b"1")
        await root.stub.UploadPayload(iter([piece]))
        await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
        await declare_release(root, "global", "3", sbom=await upload_sbom(root, b"  " + VULNERABLE))
        await declare_release(zone, "zone", "2", sbom=await upload_sbom(zone, b" " + VULNERABLE))
        request = controller_pb2.ExportBundleRequest(audience=zone.name, payloads=[release_digest("1")])
        bundle = b"".join([reply.data async for reply in root.stub.ExportBundle(request)])
        brought = iter([controller_pb2.ImportBundleRequest(data=bundle)])
        await result_of(zone.stub.ImportBundle(brought))
        for node, version in zip("abc", "123", strict=True):
            await run_on(zone, node, version)
        await wait_for_exposures(zone, a="AFFECTED", b="AFFECTED", c="UNKNOWN_NOT_READ")

        await transfer_bundle(zone, root)
        await wait_for_exposures(root, a="AFFECTED", b="AFFECTED", c="AFFECTED")
        await transfer_bundle(root, zone)
        await wait_for_exposures(zone, a="AFFECTED", b="AFFECTED", c="AFFECTED")


@pytest.mark.parametrize("kind", ["DATA_KIND_BLOBS", "DATA_KIND_PAYLOADS"])
async def test_data_policy_restricts_release_sboms(tmp_path: Path, kind: Any) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await tree.start()
        await write_domain_description(zone, domain_pb2.DomainSpec(restricted_data=[kind]))
        await declare_release(zone, "zone", "1", sbom=(sbom := await upload_sbom(zone, VULNERABLE)))
        await run_on(zone, "a", "1")
        await wait_for_exposures(zone, a="AFFECTED")
        await wait_for_exposures(root, a="UNKNOWN_NOT_READ")
        chunks = [chunk.digest for chunk in sbom.chunks]

        # Acts as a parent that ignores the policy.
        (driver,) = root.links.children.values()
        answers: list[Any] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(root.links.sboms, "on_chunk", lambda _, chunk: answers.append(chunk))
            want = {"domain": "zone", "digests": chunks, "sbom": sbom.digest}
            driver.send(sync_pb2.Frame(want_chunks=want))
            await until(lambda: answers, "the refusal")
        assert [(answer.missing, answer.data) for answer in answers] == [(True, b"")]
        await transfer_bundle(zone, root)
        assert await root.host.blobs.missing(chunks) == chunks

        await write_domain_description(zone, domain_pb2.DomainSpec())
        await wait_for_exposures(root, a="AFFECTED")


async def test_referencing_another_zones_sbom_grants_no_access(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        ours = tree.add("ours", "global")
        tree.add("theirs", "global", master=root.name)
        await root.start()
        await ours.start()
        await until(lambda: ours.replica.state.authority.get_path("ours"), "the zone")
        await declare_release(root, "theirs", "9", sbom=(foreign := await upload_sbom(root, VULNERABLE, "theirs")))
        await declare_release(ours, "ours", "1", sbom=foreign)
        # The domain's own SBOM, which claims to consist of the foreign chunks.
        own = await upload_sbom(root, FIXED, "ours")
        own.chunks.extend(foreign.chunks)
        await declare_release(ours, "ours", "2", sbom=own)
        await run_on(ours, "a", "1")
        await run_on(ours, "b", "2")
        await wait_for_exposures(root, a="UNKNOWN_NOT_READ", b="UNKNOWN_INVALID_SBOM")
        await ours.stop()

        chunks = [chunk.digest for chunk in foreign.chunks]
        for domain, gets in (("ours", False), ("theirs", True)):
            child = ScriptedChild(root, f"{domain}-control", domain)
            await child.begin()
            for claimed, sbom in (("ours", own), ("ours", foreign), ("global", foreign), ("theirs", foreign)):
                want = {"domain": claimed, "digests": chunks[:1], "sbom": sbom.digest}
                await child.send(want_chunks=want)
                assert bool((await child.receive("chunk")).data) == (gets and claimed == "theirs")
            child.call.cancel()
