"""Fixtures that the tests of several features use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root, write_report


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """The root's controller, ready to be written to."""
    async with serve_root(tmp_path / "root") as controller:
        yield controller


@pytest.fixture
def builder() -> CryptoSigner:
    """Builds and signs artifacts."""
    return CryptoSigner.generate_ed25519()


@pytest.fixture
async def upgraded(root: Controller) -> Controller:
    """A registered node that has reported three successive versions."""
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"))
    for version in ("1.4.5", "1.4.6", "1.4.7"):
        await write_report(root, node_pb2.ActualState(components=running_app(version)))
    return root
