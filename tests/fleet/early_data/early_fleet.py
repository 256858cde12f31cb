"""Loads the fleet that `record.py` has recorded with the build of commit 7f25fd7f8."""

import json
import time
from collections.abc import Mapping
from pathlib import Path

import pytest

from souverix.node.updates.updater import CallResult
from souverix.v1 import command_pb2
from tests.fleet.applications import patch_updater_service
from tests.fleet.fleet import LOOPBACK, Fleet, serve_agent, serve_relay
from tests.fleet.released_data.archives import relocate_settings, unpack
from tests.fleet.runtime import Host
from tests.fleet.sites import Daemon
from tests.support.fakes.memory_channel import PORTS

ARCHIVE = Path(__file__).with_name("7f25fd7f8.tar.xz")

#: The nodes that run a daemon, named after what their command was doing when they stopped.
_DAEMON_NODES = ("finished", "restarting", "draining", "configuring")
_DOWNTIME_S = 600


class EarlyFleet:
    """The recorded fleet, with all hosts stopped. No hook postpones a change any more."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.root, directory = fleet, fleet.root, fleet.directory
        unpack(ARCHIVE, directory)
        recording = json.loads((directory / "recording.json").read_text())
        fleet.clock.set_wall_clock(ahead_s=recording["stop_time_s"] + _DOWNTIME_S - time.time())
        #: The ID of each command, by the label that `record.py` gives it.
        self.command_ids: dict[str, str] = recording["commands"]

        relay = Host("relay", directory / "relay", serve_relay, self.root, f"{LOOPBACK}:{next(PORTS)}")
        upstreams = {"named": relay} | dict.fromkeys(("configured", *_DAEMON_NODES), self.root)
        self.hosts = {"relay": relay} | {
            name: Host(name, directory / name, serve_agent, upstream) for name, upstream in upstreams.items()
        }
        addresses = (self.root.address, self.root.enrollment_address, relay.address)
        locations = [str(directory), *(address.removeprefix(LOOPBACK) for address in addresses)]
        relocate_settings(directory, dict(zip(recording["locations"], locations, strict=True)))

        self.daemons = {name: Daemon(name, directory / f"{name}.json") for name in _DAEMON_NODES}
        patch_updater_service(patch, self._run_program)

    def start(self, *names: str) -> Host:
        """Starts the root and the named hosts, and lets them work for a minute. Returns the last host."""
        for host in (self.root, *(self.hosts[name] for name in names)):
            self.fleet.launch(host)
        self.fleet.advance(seconds=60)
        return host

    def get_outcome(self, label: str) -> str:
        """Returns the state and the reason of a command's only delivery, such as "FAILED INTERRUPTED"."""
        request = command_pb2.ListDeliveriesRequest(name=f"commands/{self.command_ids[label]}")
        [delivery] = self.root.api.ListDeliveries(request).deliveries
        state = command_pb2.DeliveryState.Name(delivery.state).removeprefix("DELIVERY_STATE_")
        return f"{state} {delivery.reason}".strip()

    def _run_program(self, _program: Path, verb: str, environment: Mapping[str, str], *_: object) -> CallResult:
        daemon = self.daemons[environment["NODE"]]
        return daemon.run_hook(verb) if verb.endswith("-change") else daemon.run_verb(verb, environment)
