from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay


@pytest.fixture
def directory(tmp_path: Path) -> ControllerDirectory:
    """The controller's persistent files."""
    return ControllerDirectory(tmp_path / "controller")


@pytest.fixture
async def controller(directory: ControllerDirectory) -> AsyncIterator[Controller]:
    """The root's controller, leader of its log, with the node n1."""
    async with directory.serve() as controller:
        await controller.create_node("n1")
        yield controller


@pytest.fixture
async def relay(controller: Controller) -> ScriptedRelay:
    """A relay that has completed its handshake."""
    relay = ScriptedRelay(controller)
    await relay.handshake()
    return relay


@pytest.fixture
def own(controller: Controller) -> Credentials:
    """Node n1's certificate, if the controller uses TLS."""
    return controller.leaf(Kind.NODE, "n1")
