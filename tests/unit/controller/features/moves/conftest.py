"""The tree in which a zone moves."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.controller.features.moves.moving_zone import call_rpc, wait_until_in_sync
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """A tree whose zone has a node and a policy, both replicated to the root."""
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global"), ("zone", "a")):
            tree.add(domain, parent)
        await tree.start()
        zone = tree["zone"]
        await call_rpc(zone, "CreateNode", domain="zone", node_id="n1", spec={})
        await zone.create_policy("zone", "own", durable_at="global")
        await tree["b"].create_policy("b", "base", durable_at="global")
        await wait_until_in_sync(tree["global"], "zone")
        yield tree
