"""Tests that controllers agree after a revocation has voided the successor of a value that one of them has pruned."""

import contextlib
from pathlib import Path

import pytest

from controller.errors.exceptions import JournalError
from federation.events.aspects import NODE_SPEC, STREAM_REVOKED
from federation.events.identifiers import Key, Lane, StreamId
from federation.storage.retention import prune_commits
from federation.writes.stream_revocation import build_revocation, get_valid_positions
from souverix.v1 import node_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

KEY = Key("zone", "nodes/n1", NODE_SPEC)


async def replay(controller: Controller) -> None:
    await controller.stop()
    await controller.start(controller.state.validity.invalidations_to_preload())


async def test_the_region_returns_a_value_that_the_root_has_pruned(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        region = await federation.start_below(root, "region-control", "region")
        zone = await federation.start_below(region, "zone-control", "zone")
        await zone.write(KEY, node_pb2.NodeSpec(tags=["genuine"]))
        [genuine] = zone.state.siblings(KEY)
        positions = get_valid_positions(zone.state, zone.name, "zone")
        await zone.write(KEY, node_pb2.NodeSpec(tags=["forged"]))
        await root.receive_from(region)
        await region.receive_from(zone)
        pruned = {StreamId("zone", genuine.origin, Lane.STATE): {genuine.sequence}}
        commits = prune_commits(await zone.replica.read_commits(0, 1 << 20), pruned)
        await root.submit(lambda p: [p.receive(region.name, batch) for commit in commits for batch in commit.batches])

        revocation = build_revocation(region.state, zone.name, "zone", positions, "stolen")
        await region.write(Key("zone", "controllers/zone-control", STREAM_REVOKED), revocation)
        await replay(region)
        with contextlib.suppress(JournalError):  # The replica must replay its log.
            await root.receive_from(region)
        await replay(root)
        assert not root.state.siblings(KEY)
        await until(lambda: any(root.state.iter_subjects("zone", "pruned-values")), "the request")
        await region.receive_from(root)
        await until(lambda: genuine not in region.state.siblings(KEY), "the copy")
        await root.receive_from(region)

        assert root.state.siblings(KEY) == region.state.siblings(KEY)
        assert KEY.require(root.state).tags == ["genuine"]
