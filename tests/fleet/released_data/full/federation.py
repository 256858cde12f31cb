"""A federation that can be stopped by one build and resumed by another, with the simulated world around it."""

import itertools
import json
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest

from controller.features.supply.sboms.store import SbomStore
from controller.replica.continuity import LAST_SEEN_HEAD_FILE
from souverix.version import VERSION
from tests.fleet.applications import Application, Applications
from tests.fleet.fleet import Controller, Fleet, Settings, serve_agent, serve_relay
from tests.fleet.released_data.full.archive import MANIFEST_FILE
from tests.fleet.runtime import Host, simulated_hosts
from tests.fleet.scripts import Behaviour, SimulatedScripts
from tests.support.fakes.tokens import ISSUER

SECRET = "correct horse"
SCRIPT = "collect"

#: The clock when a recording starts. Tests return to that day, so that no certificate or bundle expires.
_START_TIME_S = datetime(2026, 1, 5, tzinfo=UTC).timestamp()
_DOWNTIME_S = 600

#: Tokens, events and backups contain addresses, so hosts keep their in-memory ports. Other tests use higher ones.
_FIRST_PORT = 7001


@dataclass
class Receivers:
    """A webhook and a syslog receiver."""

    is_online: bool = True
    #: The type and the attention item's ID of each accepted alert.
    alerts: list[list[str]] = field(default_factory=list)
    audit_entry_ids: list[str] = field(default_factory=list)

    def receive_alert(self, request: httpx.Request) -> httpx.Response:
        if not self.is_online:
            return httpx.Response(503)
        alert = json.loads(request.content)
        self.alerts.append([alert["type"], alert["data"]["id"]])
        return httpx.Response(204)

    async def receive_audit_entries(self, _address: str, _tls: object, frames: bytes) -> None:
        if not self.is_online:
            raise ConnectionRefusedError
        while frames:
            length, _, rest = frames.partition(b" ")
            message, frames = rest[: int(length)], rest[int(length) :]
            self.audit_entry_ids.append(json.loads(message.split(b" ", 7)[7])["id"])


class Federation:
    """The hosts of a recording, by the names of their directories. Use `simulate` to create one."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.root, self.directory = fleet, fleet.root, fleet.directory
        self.controllers = {fleet.root.name: fleet.root}
        #: Agents and relays.
        self.nodes: dict[str, Host] = {}
        self.applications: dict[str, Application] = {}
        #: How often each node's application has been restarted without a change, since this object was created.
        self.restarts: Counter[str] = Counter()
        self.scripts = SimulatedScripts(fleet.directory / "scripts", patch)
        self.receivers = Receivers()
        #: The OIDC provider's JWKS, or None while the provider is unreachable.
        self.oidc_keys: bytes | None = None
        #: The Unix time at which the hosts start.
        self.resume_time_s = _START_TIME_S
        self._updaters = Applications(patch)
        transport = httpx.MockTransport(self.receivers.receive_alert)
        patch.setattr("controller.features.alerts.webhooks.httpx_options", lambda *_: {"transport": transport})
        patch.setattr("controller.features.alerts.audit_export.deliver", self.receivers.receive_audit_entries)
        patch.setattr("controller.auth.provider_keys._get", self._answer_as_oidc_provider)

    def __getitem__(self, host: str) -> Controller:
        return self.controllers[host]

    def add_controller(self, domain: str, parent: str, **options: Any) -> Controller:
        """Joins a controller. `options` are those of `Fleet.add_controller`."""
        self.controllers[domain] = self.fleet.add_controller(domain, self[parent], **options)
        return self[domain]

    def add_site(self, domain: str, parent: str) -> Controller:
        """Joins an air-gapped controller, and imports its first bundle."""
        self.controllers[domain] = self.fleet.add_air_gapped_controller(domain, self[parent])
        self[parent].send_bundle(self[domain])
        self[domain].admin = self.root.admin
        return self[domain]

    def add_node(self, name: str, at: str, *token_options: str, relay: Host | None = None, **settings: Any) -> Host:
        """Enrolls a node that has an application and a script."""
        settings |= self._install_software(name, "1")
        self.nodes[name] = self.fleet.add_node(name, self[at], *token_options, relay=relay, settings=settings)
        return self.nodes[name]

    def start(self, *names: str) -> None:
        """Starts controllers, relays and agents in the given order, and gives them time to connect."""
        for name in names:
            self.fleet.launch(self.controllers.get(name) or self.nodes[name])

    def stop(self, *names: str) -> None:
        for name in names:
            (self.controllers.get(name) or self.nodes[name]).stop()

    def wait(self, seconds: float) -> None:
        self.fleet.advance(seconds=seconds)

    def wait_until(self, condition: Callable[[], object], what: str, *, timeout_s: int = 900, step_s: int = 5) -> None:
        for _ in range(0, timeout_s, step_s):
            if condition():
                return
            self.wait(step_s)
        pytest.fail(f"timed out after {timeout_s} s waiting for {what}")

    def list_controllers(self, log_kind: str) -> list[str]:
        """Returns the hosts whose log is in "sqlite" or "etcd"."""
        return [name for name, host in self.controllers.items() if _read_log_settings(host).get("kind") == log_kind]

    def save(self) -> None:
        """Stops all hosts, and writes the manifest from which `load` resumes them."""
        # Agents stop first, because a controller that stops first would make them record the outage.
        self.stop(*reversed(self.nodes), *reversed(self.controllers))
        manifest = {
            "version": VERSION,
            "directory": str(self.directory),
            "stop_time_s": time.time(),
            "controllers": {
                name: _describe(host)
                | {"enrollment": host.enrollment_address, "admin": host.admin, "server_name": host.server_name}
                for name, host in self.controllers.items()
            },
            "nodes": {name: _describe(host) for name, host in self.nodes.items()},
            "application_versions": {name: application.version for name, application in self.applications.items()},
            "alerts": self.receivers.alerts,
            "audit_entry_ids": self.receivers.audit_entry_ids,
        }
        (self.directory / MANIFEST_FILE).parent.mkdir(exist_ok=True)
        (self.directory / MANIFEST_FILE).write_text(json.dumps(manifest, indent=1))

    def load(self, etcd_endpoint: str = "") -> None:
        """Adds the stopped hosts of an unpacked archive, and sets the clock to shortly after the recording."""
        manifest = json.loads((self.directory / MANIFEST_FILE).read_text())
        self.resume_time_s = round(manifest["stop_time_s"]) + _DOWNTIME_S
        self.reset_clock()
        for name, host in manifest["controllers"].items():
            if name not in self.controllers:
                with _use_ports(int(host[key].rpartition(":")[2]) for key in ("address", "enrollment")):
                    self.controllers[name] = Controller(
                        self.fleet, host["name"], self.controllers.get(host["upstream"]), host=name
                    )
            self[name].admin, self[name].server_name = host["admin"], host["server_name"]
            if etcd_endpoint and _read_log_settings(self[name]).get("endpoints"):
                self[name].configure({"log.endpoints": [etcd_endpoint]})
        for name, host in manifest["nodes"].items():
            upstream = self.controllers.get(host["upstream"]) or self.nodes[host["upstream"]]
            serve = serve_relay if host["address"] else serve_agent
            self.nodes[name] = Host(name, self.directory / name, serve, upstream, host["address"])
        for name, host in (manifest["controllers"] | manifest["nodes"]).items():
            if host["is_partitioned"]:
                self.fleet.partition(self.controllers.get(name) or self.nodes[name])
        for name, version in manifest["application_versions"].items():
            self._install_software(name, version)
        self.receivers.alerts += manifest["alerts"]
        self.receivers.audit_entry_ids += manifest["audit_entry_ids"]

    async def _answer_as_oidc_provider(self, url: str, _tls: object) -> bytes:
        if self.oidc_keys is None:
            raise ConnectionRefusedError
        discovery = {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"}
        return self.oidc_keys if url == discovery["jwks_uri"] else json.dumps(discovery).encode()

    def reset_clock(self) -> None:
        """Sets the wall clock to `resume_time_s`."""
        self.fleet.clock.set_wall_clock(ahead_s=0)
        # Half a millisecond more keeps a rounding error from changing every timestamp.
        self.fleet.clock.set_wall_clock(ahead_s=self.resume_time_s + 0.0005 - time.time())

    def _install_software(self, node: str, version: str) -> Settings:
        self.applications[node] = Application(version, on_restart=lambda: self.restarts.update([node]))
        self.scripts.add(node, SCRIPT, Behaviour(duration_s=1, stdout="collected\n"), read_only=True)
        return {**self._updaters.add(node, self.applications[node]), **self.scripts.allow(node)}


@contextmanager
def simulate(directory: Path, patch: pytest.MonkeyPatch) -> Iterator[Federation]:
    """Yields a federation without running hosts, on the virtual clock."""
    with (
        ExitStack() as open_indexes,
        simulated_hosts(patch) as clock,
        _use_ports(itertools.count(_FIRST_PORT)),
        Fleet(directory, clock) as fleet,
    ):
        # The agent stores its installation path, which must not be that of a developer's checkout.
        patch.setattr("souverix.node.agent.PROGRAM", f"{VERSION} in /opt/souverix/node")
        # The advisory matcher can open the SBOM index of a replica that never closes it.
        patch.setattr(
            "controller.features.supply.sboms.index.SbomStore",
            lambda path: open_indexes.enter_context(closing(SbomStore(path))),
        )
        federation = Federation(fleet, patch)
        federation.reset_clock()
        yield federation


def _use_ports(ports: Iterable[int]) -> AbstractContextManager[object]:
    return mock.patch("tests.fleet.fleet.PORTS", iter(ports))


def _read_log_settings(controller: Controller) -> dict[str, Any]:
    """Returns the `[log]` section, which is empty if the controller has never started."""
    if not (controller.data_dir / LAST_SEEN_HEAD_FILE).exists():
        return {}
    return {"kind": "etcd"} | tomllib.loads(controller.settings_file.read_text()).get("log", {})


def _describe(host: Host) -> dict[str, Any]:
    return {
        "name": host.name,
        "address": host.address,
        "upstream": host.upstream and host.upstream.directory.name,
        "is_partitioned": host.upstream in host.unreachable,
    }
