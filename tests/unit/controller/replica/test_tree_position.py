"""Tests that editing the configuration cannot reparent a domain or disconnect a region."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from controller.config.sections import ConfigError, ParentSection
from controller.replica.tree_position import FILE_NAME, position_problems
from federation.state.name_collisions import find_domains_with_collision
from souverix.v1 import domain_pb2
from tests.unit.controller.harness import as_caller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

CURE = "souverixctl federation move"


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """A running zone below region a, and a second region."""
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global"), ("zone", "a")):
            tree.add(domain, parent)
        await tree.start()
        await tree["zone"].create_policy("zone", "before", durable_at="global")
        yield tree


async def test_zone_configured_with_a_different_parent_does_not_start(tree: ControllerTree) -> None:
    zone, b = tree["zone"], tree["b"]
    await until((zone.directory / FILE_NAME).exists, "the noted position")
    await zone.stop()
    before = zone.config
    assert not list(position_problems(before))

    zone.config = replace(before, parent=ParentSection(b.name, (b.address,)))
    [problem] = position_problems(zone.config)
    assert "Set [parent] back to a-control and its addresses" in problem
    assert CURE in problem
    with pytest.raises(ConfigError) as exc_info:
        await zone.start()
    assert str(exc_info.value) == problem

    await zone.stop()
    zone.config = before
    await zone.start()
    reply = await zone.create_policy("zone", "after", durable_at="global")
    assert "global" in reply.receipt.durable_at


async def test_region_that_registers_another_regions_zone_is_notified_and_stays_connected(tree: ControllerTree) -> None:
    request = domain_pb2.RegisterChildRequest(domain_id="zone", public_key=tree["zone"].signer.public_key)
    await tree["b"].api.register_child(request, as_caller())
    await until(lambda: find_domains_with_collision(tree["b"].state, "domains/zone"), "the name clash")
    reply = await tree["b"].create_policy("b", "after", durable_at="global")
    assert "global" in reply.receipt.durable_at
    assert tree["global"].state.authority.records["zone"].parent == "a"
