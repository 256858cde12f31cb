"""Fixtures for the tests of the core: a root controller and a region below it."""

from __future__ import annotations

import pytest

from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.federation.revoked_tree import CompromisedTree


@pytest.fixture
def root() -> MemoryController:
    """The controller of the root domain."""
    return root_controller()


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    """A region whose domain is declared. It has not received that yet."""
    controller = MemoryController("region-a-control", "region-a", root.root_signer)
    root.declare("region-a", ROOT, controller)
    return controller


@pytest.fixture
def tree() -> CompromisedTree:
    """A root, a region and a zone."""
    return CompromisedTree()
