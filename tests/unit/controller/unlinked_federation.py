"""Controllers without sessions. Tests pass batches between them, and forwarded writes are delivered directly."""

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

from controller.config.sections import ParentSection
from controller.errors.exceptions import JournalClosed
from controller.eventlog.port import Log
from controller.features import audit, conflicts, domains, peers, rollouts
from controller.pki.signing import Ed25519Signer
from controller.rpc.host import Feature
from federation.rules.root_key_rotation import sign_rotation
from souverix.v1 import authority_pb2, signing_key_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller, ScriptedLinks, as_caller, build_controller_config

FEATURES = tuple(feature.install for feature in (peers, domains, rollouts, conflicts, audit))


class UnlinkedFederation:
    """Controllers that share one root key."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = Ed25519Signer.generate()
        #: The features to install in controllers that are added later.
        self.features: Sequence[Feature] = FEATURES
        self.controllers: dict[str, Controller] = {}

    async def start_root(self, open_log: Callable[[], Log] | None = None) -> Controller:
        """Starts the root's controller, with its bootstrap record."""
        root = await self._start("global-control", ROOT, "", open_log)
        await root.write_genesis(self.root)
        return root

    async def rotate_root(self, root: Controller, new: Ed25519Signer) -> list[signing_key_pb2.RootKeyRotation]:
        """Replaces the first root key, with a call to the API. Returns the chain."""
        chain = [sign_rotation([], root.state.keys.roots.genesis_hash, self.root, new)]
        request = signing_key_pb2.PublishRootChainRequest(chain=signing_key_pb2.RootChain(rotations=chain))
        await root.api.publish_root_chain(request, as_caller())
        return chain

    async def start_below(
        self,
        parent: Controller,
        name: str,
        domain: str,
        master: str = "",
        autonomy: authority_pb2.Autonomy | None = None,
        open_log: Callable[[], Log] | None = None,
    ) -> Controller:
        """Starts a child controller that has received its domain's declaration from its parent."""
        child = await self._start(name, domain, parent.name, open_log)
        await parent.declare(domain, parent.domain, name, master=master or name, signer=child.signer, autonomy=autonomy)
        await child.receive_from(parent)
        return child

    def add(self, name: str, domain: str, parent: str = "") -> Controller:
        """Adds a controller, without starting it. `parent` is the name of its parent."""
        above = ParentSection(parent, ("127.0.0.1:1",)) if parent else None
        config = build_controller_config(name, domain, self.directory / name, self.root.public_key, parent=above)
        controller = Controller(config, Ed25519Signer.generate(), self.features, scripted=ScriptedLinks())
        controller.scripted.controllers = self.controllers
        self.controllers[name] = controller
        return controller

    async def _start(self, name: str, domain: str, parent: str, open_log: Callable[[], Log] | None) -> Controller:
        controller = self.add(name, domain, parent)
        controller.open_log = open_log or controller.open_log
        await controller.start()
        return controller

    async def stop(self) -> None:
        """Stops all controllers."""
        for controller in self.controllers.values():
            with contextlib.suppress(JournalClosed):
                await controller.stop()


@contextlib.asynccontextmanager
async def run_unlinked_federation(directory: Path) -> AsyncIterator[UnlinkedFederation]:
    """Runs a federation for the duration of the block."""
    federation = UnlinkedFederation(directory)
    try:
        yield federation
    finally:
        await federation.stop()
