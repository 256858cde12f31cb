"""Real agents on simulated hardware. Unlike the simulator's nodes, each has its own connection and state directory."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from souverix.fleetsim.host import SyntheticHost
from souverix.node.agent import Agent
from souverix.node.clock import Clock
from souverix.node.link.certificates import load_agent_certificate
from souverix.node.link.connection import Dialler, new_dialler
from souverix.node.process import AGENT_KINDS, RANDOM_SOURCE
from souverix.node.settings import Settings, load_settings
from souverix.node.storage.statedir import StateDir
from souverix.node.work import payloads
from souverix.node.work.supervision import supervise_updater
from souverix.payloads.download import download
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

MODEL = "EdgeBox-8"
FIRMWARE_VERSION = "3.2.1"

#: The simulator's seed, which determines each host's packages.
SEED = 1


class ApplianceHost(SyntheticHost):
    """A host of the model `MODEL`, which reports its firmware version."""

    def __init__(self, node: str) -> None:
        super().__init__(node, SEED)

    def inventory(self) -> observation_pb2.Inventory:
        """Returns the host's inventory, which never changes."""
        inventory = super().inventory()
        inventory.firmware_version = FIRMWARE_VERSION
        return inventory

    def hardware(self) -> supply_chain_pb2.HardwareIdentity:
        """Returns the identity that the firmware reports."""
        return supply_chain_pb2.HardwareIdentity(manufacturer="Example Systems", model=MODEL, serial=self._serial)

    def delivery_record(self) -> supply_chain_pb2.HardwareIdentity:
        """Returns the identity that an operator registers from the manufacturer's delivery note."""
        record = self.hardware()
        record.manufacturing_origin = "Ottawa, Canada"
        record.batch_id = "B-2026-14"
        record.manufacture_date = "2026-04-02"
        record.firmware_baseline = FIRMWARE_VERSION
        return record


class Appliance:
    """The node that the agent configuration file `config` describes. It stays open until the process exits."""

    def __init__(self, config: Path) -> None:
        self.settings = settings = load_settings(config, {})
        assert settings.tls is not None
        self._config = config
        self._state = StateDir.open(Path(settings.state_dir))
        self._host = ApplianceHost(settings.node)
        self._certificate = load_agent_certificate(settings.tls, settings.node, AGENT_KINDS)
        self.dial = new_dialler(self._certificate)

    def create_agent(
        self, settings: Settings, dial: Dialler, describe: Callable[[node_pb2.ActualState], None] = lambda state: None
    ) -> Agent:
        """Returns an agent that resumes from the node's stored state. `describe` adds to its reports."""
        source = partial(download, settings.controllers, self._certificate.agent_tls)
        return Agent(
            settings,
            self._state.database,
            self._state.path / "config",
            self._host,
            Clock(),
            RANDOM_SOURCE,
            describe,
            dial,
            credentials=self._certificate.current,
            fetch_payload=partial(payloads.fetch, source=source),
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Runs the agent and its updater service until `stop` is set."""
        await asyncio.gather(
            supervise_updater(self._config, self._state.path, stop),
            self.create_agent(self.settings, self.dial).run(stop),
        )
