from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import until


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """A tree without controllers yet."""
    async with run_controller_tree(tmp_path) as tree:
        yield tree


@pytest.fixture
async def pair(tree: ControllerTree) -> ControllerTree:
    """ "global" and its connected child "zone"."""
    tree.add("global")
    tree.add("zone", "global")
    await tree.start()
    return tree


@pytest.fixture
async def childless(tree: ControllerTree) -> ControllerTree:
    """Only "global" runs. Its child "zone" is not started, so that a test can script it."""
    root = tree.add("global")
    tree.add("zone", "global")
    await root.start()
    await until(lambda: "zone" in root.replica.state.authority.records, "the child's domain")
    return tree
