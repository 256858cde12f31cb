"""The root's controller for tests of agents and relays: with or without TLS, restarted, or with a standby."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from controller.config.sections import AccessSection, AgentsSection, ConnectivitySection, TlsSection
from controller.features import access, attestation, commands, nodes
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import LINK_STATE
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller, ScriptedLinks, build_controller_config
from tools.lab.waiting import until

CONTROLLER = "global-control"
FEATURES = tuple(feature.install for feature in (access, nodes, commands, attestation))

#: Short, so that a lost connection is recorded soon.
CONNECTIVITY = ConnectivitySection(autonomous_after_s=0.05)

_KEYS: dict[str, Ed25519Signer] = {}


def agent_signing_key(node: str) -> Ed25519Signer:
    """Returns the key of a node's agent. It is always the same."""
    return _KEYS.setdefault(node, Ed25519Signer.generate())


class ControllerDirectory:
    """A controller's files. Serving them again restarts it with a new leader. `certificates` enables TLS."""

    def __init__(self, path: Path, certificates: CertificateTree | None = None, **agents: Any) -> None:
        self.path = path
        self.certificates = certificates
        self.signer = Ed25519Signer.generate()
        self.root_signer = Ed25519Signer.generate()
        self.agents = {"heartbeat_interval_s": 10.0, **agents}
        path.mkdir(parents=True, exist_ok=True)

    @contextlib.asynccontextmanager
    async def serve(self, replica: str = "r1", *, standby: bool = False) -> AsyncIterator[Controller]:
        """Serves a replica. Unless it is a `standby`, it is leader and has its bootstrap record."""
        tls = None
        if self.certificates is not None:
            tls = TlsSection(str(self.certificates.controller(ROOT).certificate.parent))
        config = build_controller_config(
            CONTROLLER,
            ROOT,
            self.path / replica,
            self.root_signer.public_key,
            replica,
            agents=AgentsSection(**self.agents),
            connectivity=CONNECTIVITY,
            tls=tls,
            access=AccessSection("off"),
        )
        controller = Controller(config, self.signer, FEATURES, scripted=ScriptedLinks(), certificates=self.certificates)
        controller.log_path = self.path / "log.sqlite"
        try:
            await controller.start(standby=standby)
            if not standby:
                await until(lambda: controller.host.node_links.link_manager.is_serving)
                if ROOT not in controller.state.authority.records:
                    await controller.write_genesis(self.root_signer)
            yield controller
        finally:
            await controller.stop()


def link_state(controller: Controller, node: str) -> Any:
    return controller.body(ROOT, f"nodes/{node}", LINK_STATE)


async def recorded_of(controller: Controller, node: str) -> Any:
    return await until(lambda: link_state(controller, node))
