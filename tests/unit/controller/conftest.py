"""Fixtures that the tests of several features use."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.config.sections import ControllerConfig
from controller.replica.replica import Replica
from souverix.v1 import node_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root, write_report


@pytest.fixture(autouse=True)
def _one_domain_unless_marked(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keeps `make test` fast: fails a test that starts a federation without the `federation` marker."""
    domains: set[str] = set()

    def create_replica(config: ControllerConfig, *arguments: Any) -> Replica:
        domains.add(config.controller.domain)
        return Replica(config, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.app.Replica", create_replica)
        yield
    if len(domains) > 1 and not request.node.get_closest_marker("federation"):
        pytest.fail(f"a test that starts several controllers needs `pytest.mark.federation`: {sorted(domains)}")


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
