"""Fixtures for the core's tests: a root controller and its child region."""

import pytest

from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.federation.revoked_tree import CompromisedTree


@pytest.fixture
def root() -> MemoryController:
    """The controller of the root domain."""
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    """A region that has not yet received its domain's declaration."""
    controller = MemoryController("region-a-control", "region-a", root.root_signer)
    root.declare("region-a", ROOT, controller)
    return controller


@pytest.fixture
def tree() -> CompromisedTree:
    """A root, a region and a zone."""
    return CompromisedTree()
