"""Gives the nodes of a fleet test an application that can be updated and broken.

The updater service's state machine is the real one, and runs as a task beside the agent. Only the updater program is
simulated, because fleet tests start no processes.
"""

import asyncio
import fcntl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from souverix.node.clock import wait_for_any
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates import applications
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, read_service_settings
from souverix.node.updates.pin_files import pins_file_path
from souverix.node.updates.updater import CallResult
from souverix.v1 import policy_pb2
from tests.fleet.fleet import Controller, Settings
from tests.support.builders.components import APP

INSPECT_INTERVAL_S = 5


@dataclass
class Application:
    """The component `app` of one node. A test may change its version, health and load behind the agent's back."""

    version: str = "1"
    is_healthy: bool = True
    #: A gauge, which is reported unless it is None.
    load: int | None = None
    #: Called after the updater has changed the version.
    on_install: Callable[[], object] = lambda: None
    #: Called after the updater has restarted the application without changing it.
    on_restart: Callable[[], object] = lambda: None
    #: Whether the updater's last change was a rollback.
    is_rolled_back: bool = False
    _staged_version: str = ""
    _previous_version: str = ""

    def run_verb(self, verb: str, target_version: str) -> CallResult:
        """Acts as the component's updater program."""
        if verb == "stage":
            self._staged_version = target_version or self.version
            self._previous_version = self.version
        elif verb in ("apply", "rollback"):
            self.version = self._staged_version if verb == "apply" else self._previous_version
            self.is_rolled_back = verb == "rollback"
            self.on_install()
            if verb == "apply" and not target_version:
                self.on_restart()
        health = "ok" if self.is_healthy else "failed"
        values = "" if self.load is None else f"value.load={self.load}\n"
        return CallResult(0, f"version={self.version}\nhealth={health}\n{values}")


def limit_load(at: Controller, maximum: int, domain: str = "") -> None:
    """Creates the policy `limits` with an upper limit for every load. `domain` defaults to the controller's own."""
    spec = policy_pb2.PolicySpec(value_limits=[{"value": f"{APP}.load", "max": maximum}])
    at.api.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=domain or at.name, policy_id="limits", spec=spec))


class Applications:
    """The simulated applications of a fleet."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._by_node: dict[str, Application] = {}
        patch_updater_service(patch, self._run_updater)
        # Otherwise, a load that changes often is reported only every five minutes.
        patch.setattr("souverix.node.work.components.MIN_STABLE_S", 0)

    def add(self, node_id: str, application: Application) -> Settings:
        """Installs an application, and returns the agent settings to pass to `Fleet.add_node`."""
        self._by_node[node_id] = application
        return {
            f"components.{APP}.updater": "files",
            f"components.{APP}.environment.NODE": node_id,
            f"components.{APP}.inspect_interval_s": INSPECT_INTERVAL_S,
        }

    def _run_updater(self, _program: Path, verb: str, environment: Mapping[str, str], *_: object) -> CallResult:
        return self._by_node[environment["NODE"]].run_verb(verb, environment["SOUVERIX_VERSION"])


def patch_updater_service(patch: pytest.MonkeyPatch, run_updater: Callable[..., CallResult]) -> None:
    """Runs each agent's updater service as a task, which calls `run_updater` instead of starting programs."""
    patch.setattr("souverix.node.process.supervise_updater", _run_updater_service)
    patch.setattr("souverix.node.updates.runner.run_updater", run_updater)


async def _run_updater_service(settings_file: Path, state_dir: Path, stop: asyncio.Event) -> None:
    directory = AgentFiles(state_dir, COMPONENTS_DIRECTORY)
    directory.create()
    with directory.open("lock", create=True) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        service_settings = read_service_settings(settings_file)
        components: dict[str, Component] = {}
        for name, settings in service_settings.components.items():
            components[name] = Component(name, settings, state_dir, state_dir, members=components)
        added = applications.Applications(service_settings, state_dir, state_dir, pins_file_path(settings_file))
        while not stop.is_set():
            added.refresh(components)
            await wait_for_any(stop, timeout_s=min(component.step() for component in components.values()))
