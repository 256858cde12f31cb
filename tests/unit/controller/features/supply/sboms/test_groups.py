"""Tests that indexing nodes in groups gives each node the exposure and history of its own SBOMs."""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.features.supply.sboms.lineage import LineageRecorder
from federation.events.aspects import INVENTORY, NODE_SBOM
from federation.events.identifiers import Key
from souverix.trust.documents import sha256_digest
from tests.support.examples import seeds
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    FIXED,
    HOST,
    LOG4J,
    add_node,
    complete_sbom,
    declare_release,
    report_components,
    upload_sbom,
    wait_for_exposures,
    web_state,
)
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree

AFFECTED = complete_sbom(f"{LOG4J}@2.14.1")
LATE = complete_sbom("pkg:deb/debian/dash@1")
NODES = [f"n{number}" for number in range(6)]


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    async with run_controller_tree(tmp_path) as controllers:
        yield controllers


@seeds(2, thorough=30)
async def test_random_changes_and_restarts_match_a_per_node_model(tree: ControllerTree, seed: int) -> None:
    rng, root = random.Random(seed), tree.add("global")
    await tree.start()
    await root.host.blobs.put(sha256_digest(AFFECTED), AFFECTED, "global")
    for version, document in (("1", AFFECTED), ("2", FIXED)):
        await declare_release(root, "global", version, sbom=await upload_sbom(root, document))
    for node in NODES:
        await add_node(root, node)
    hosts, versions = dict.fromkeys(NODES, HOST), dict.fromkeys(NODES, "")
    unknown = {b"": "UNKNOWN_NO_SBOM", LATE: "UNKNOWN_NOT_READ"}

    for step in range(8):
        for node in rng.choices(NODES, k=3):
            versions[node] = rng.choice(["", "1", "2", "2"])
            await report_components(root, node, *map(web_state, filter(None, [versions[node]])))
        for node in rng.choices(NODES, k=4):
            hosts[node] = rng.choice([HOST, AFFECTED, LATE, b""])
            inventory = INVENTORY.message(observe_time={"seconds": 1 + NODES.index(node)})
            if hosts[node]:
                inventory.blobs.add(name="sbom", digest=sha256_digest(hosts[node]))
            await root.write(Key("global", f"nodes/{node}", INVENTORY), inventory)
        if step == 4:
            await root.host.blobs.put(sha256_digest(LATE), LATE, "global")
            del unknown[LATE]
        if rng.random() < 0.3:
            await root.stop()
            await root.start()
        await root.clock.advance(seconds=5)

        expected = {node: unknown[host] for node, host in hosts.items() if host in unknown}
        affected = (node for node in NODES if hosts[node] == AFFECTED or versions[node] == "1")
        await wait_for_exposures(root, **expected | dict.fromkeys(affected, "AFFECTED"))
        for number, node in enumerate(NODES, 1):
            lineage = root.body("global", f"nodes/{node}", NODE_SBOM)
            if hosts[node] not in unknown:
                assert lineage.versions[0].digest == sha256_digest(hosts[node])
                assert hosts[node] == HOST or lineage.versions[0].observe_time.seconds == number
            if versions[node]:
                assert lineage.releases[0].software_version == versions[node]


async def test_node_is_not_read_until_its_releases_are_indexed_too(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tree.add("global")
    await tree.start()
    await declare_release(root, "global", "1", sbom=await upload_sbom(root, AFFECTED))
    for node in NODES[:2]:
        await add_node(root, node)
    await report_components(root, "n1", web_state("1"))
    await wait_for_exposures(root, n1="AFFECTED")
    await root.stop()

    # Indexing pauses after n0, which shares its host SBOM with n1.
    monkeypatch.setattr(LineageRecorder, "observe", lambda *_: asyncio.Event().wait())
    await root.start()
    await root.clock.advance(seconds=5)

    await wait_for_exposures(root, n1="UNKNOWN_NOT_READ")
