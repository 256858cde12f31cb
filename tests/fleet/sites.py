"""A fleet whose nodes run a simulated SIP daemon, for tests of what a rollout does to the service.

Controllers, agents, the CLI and the updater service's state machine are real. Only the updater program and the
`before_change` hook are simulated, because fleet tests start no processes.
"""

import json
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from souverix.node.updates.declaration import read_service_settings
from souverix.node.updates.installation import Installation, ReleaseSetup, ReleaseSetups
from souverix.node.updates.updater import CallResult
from souverix.trust.documents import sha256_digest
from tests.fleet.applications import patch_updater_service
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.runtime import Host, Output

#: How long a daemon is down after each change or restart.
RESTART_S = 10

_HOOK = Path("/bin/echo")
_POSTPONE_EXIT_CODE = 75

Strategy = dict[str, Any]


class Daemon:
    """The component `sip` of one node, which starts at version 1.0."""

    host: Host

    def __init__(self, name: str, config_file: Path, configuration: object = None) -> None:
        self.name, self.config_file = name, config_file
        self.version = "1.0"
        #: While this is true, the hook postpones changes.
        self.has_calls = False
        #: While this is true, the hook postpones the end of a drain.
        self.is_warming_up = False
        #: While this is true, the updater postpones `stage`.
        self.is_downloading = False
        self.is_dead = False
        #: The daemon stays down on any version that contains this string.
        self.crashes_on = "bad"
        #: The time and the resulting version of each restart.
        self.restarts: list[tuple[float, str]] = []
        #: The verb of each call of the hook.
        self.hook_calls: list[str] = []
        config_file.write_text(json.dumps(configuration or {}))

    @property
    def is_up(self) -> bool:
        """Whether the daemon serves calls."""
        is_starting = bool(self.restarts) and time.time() < self.restarts[-1][0] + RESTART_S
        return not (self.is_dead or is_starting or self.crashes_on in self.version)

    @property
    def versions(self) -> list[str]:
        """The version after each restart."""
        return [version for _, version in self.restarts]

    def run_hook(self, verb: str) -> CallResult:
        """Acts as the `before_change` hook."""
        self.hook_calls.append(verb)
        if self.has_calls and verb == "before-change":
            return CallResult(_POSTPONE_EXIT_CODE, "calls in progress")
        if self.is_warming_up and verb == "after-change":
            return CallResult(_POSTPONE_EXIT_CODE, "warming up")
        return CallResult(0, "")

    def run_verb(self, verb: str, environment: Mapping[str, str]) -> CallResult:
        """Acts as the updater program."""
        if verb == "stage" and self.is_downloading:
            return CallResult(_POSTPONE_EXIT_CODE, "downloading")
        if verb in ("apply", "rollback"):
            self.version = environment["SOUVERIX_VERSION"] or self.version
            if environment["SOUVERIX_CONFIG"]:
                self.config_file.write_text(Path(environment["SOUVERIX_CONFIG"]).read_text())
        if verb in ("apply", "rollback", "restart"):
            self.restarts.append((time.time(), self.version))
        if verb != "inspect":
            return CallResult(0, "")
        lines = [
            f"version={self.version}",
            f"health={'ok' if self.is_up else 'failed'}",
            f"config_file={self.config_file}",
        ]
        if self.crashes_on in self.version:
            lines.append("final=yes")
        return CallResult(0, "\n".join(lines))


class Sites:
    """The daemons of a fleet, and a Git repository with one policy that CI applies at the root."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.ctl = fleet, fleet.root.ctl
        self.file = fleet.directory / "fleet.yaml"
        self._daemons: dict[str, Daemon] = {}
        patch_updater_service(patch, self._run_program)

    def add_node(
        self, name: str, controller: Controller | None = None, *, configuration: object = None, **labels: str
    ) -> Daemon:
        """Adds a node with the given labels and existing configuration at `controller`, or at the root."""
        daemon = self._daemons[name] = Daemon(name, self.fleet.directory / f"{name}.json", configuration)
        component = {"updater": "/bin/true", "before_change": str(_HOOK), "environment": {"NODE": name}}
        daemon.host = self.fleet.add_node(name, controller, settings={"components.sip": component})
        if labels:
            pairs = (f"{key}={value}" for key, value in labels.items())
            (controller or self.fleet.root).ctl("label node", name, *pairs)
        self.wait(3)
        return daemon

    def add_exporter(self, daemon: Daemon, *, configuration: object = None) -> Daemon:
        """Adds the second component `exporter` to the node of `daemon`."""
        name = f"{daemon.name}-exporter"
        exporter = self._daemons[name] = Daemon(name, self.fleet.directory / f"{name}.json", configuration)
        component = {"updater": "/bin/true", "environment": {"NODE": name}}
        daemon.host.stop()
        daemon.host.configure({"components.exporter": component})
        daemon.host.start()
        return exporter

    def add_application(self, daemon: Daemon, *, configuration: object = None) -> Daemon:
        """Gives the node of `daemon` the installed application `shop`, of which its agent has no record."""
        name, host = f"{daemon.name}-shop", daemon.host
        shop = self._daemons[name] = Daemon(name, self.fleet.directory / f"{name}.json", configuration)
        host.stop()
        host.configure({"applications": {"updaters": ["files"], "directory": str(host.directory / "applications")}})
        setup = ReleaseSetup(version=shop.version, updater="files", environment={"NODE": name})
        Installation("shop", read_service_settings(host.settings_file)).write(ReleaseSetups(current=setup))
        host.start()
        return shop

    def add_pair(self, site: str, controller: Controller | None = None) -> tuple[Daemon, Daemon]:
        """Adds the nodes `SITE-a` and `SITE-b`, with the labels `pair` and `side`."""
        return (
            self.add_node(f"{site}-a", controller, pair=site, side="a"),
            self.add_node(f"{site}-b", controller, pair=site, side="b"),
        )

    def commit(self, version: str, strategy: Strategy | None, name: str = "global/sip", **values: object) -> None:
        """Writes the repository's policy. `values` are the daemon's configuration."""
        component: dict[str, Any] = {"targetVersion": version}
        if values:
            component["configuration"] = values
        spec: dict[str, Any] = {"components": {"sip": component}}
        if strategy is not None:
            spec["strategy"] = strategy
        documents = [{"owner": "voice"}, {"policy": {"name": name, "spec": spec}}]
        self.file.write_text(yaml.safe_dump_all(documents))

    def publish(self, version: str) -> str:
        """Registers a release of the daemon at the root, uploads its payload, and returns the payload's digest."""
        payload = self.fleet.directory / f"sip-{version}.bin"
        payload.write_text(f"sip {version}")
        self.ctl(
            f"create artifact global/sip-{version.replace('.', '-')} --kind package",
            *("--payload", payload, "--component", "sip", "--component-version", version),
        )
        return sha256_digest(payload.read_bytes())

    def run_ci(self, code: int | None = 0) -> Output:
        """Applies the repository as the documented pipeline does, and expects the exit code `code`."""
        return self.ctl("apply --prune --yes -f", self.file, code=code)

    def push(self, version: str, strategy: Strategy | None, name: str = "global/sip", **values: object) -> None:
        """Commits and applies a policy."""
        self.commit(version, strategy, name, **values)
        self.run_ci()

    def start(self, strategy: Strategy, name: str = "global/sip", **values: object) -> None:
        """Makes version 1.0 the policy's stable revision."""
        self.push("1.0", strategy, name, **values)
        self.wait_until(lambda: self.get_state(name) == "COMPLETED", step_s=10)

    def get_state(self, name: str = "global/sip") -> str:
        """Returns the state of a policy's rollout at the root, such as "RUNNING"."""
        rollout = self.ctl(f"get rollout {name} -o json").json["rollout"]
        return str(rollout.get("state", "")).removeprefix("ROLLOUT_STATE_")

    def wait(self, seconds: float) -> None:
        """Runs the fleet for a period of virtual time."""
        self.fleet.advance(seconds=seconds)

    def wait_until(self, condition: Callable[[], object], timeout_s: int = 900, step_s: int = 2) -> None:
        """Runs the fleet until `condition` returns a true value. Fails after `timeout_s` of virtual time."""
        for _ in range(0, timeout_s, step_s):
            if condition():
                return
            self.wait(step_s)
        pytest.fail(f"not true after {timeout_s} s\n{self.ctl('get rollouts').out}")

    def measure_outage_s(self, *group: Daemon, seconds: int) -> int:
        """Runs the fleet for a period, and returns for how many seconds all daemons of `group` were down."""
        outage_s = 0
        for _ in range(seconds):
            self.wait(1)
            outage_s += not any(daemon.is_up for daemon in group)
        return outage_s

    def _run_program(self, program: Path, verb: str, environment: Mapping[str, str], *_: object) -> CallResult:
        daemon = self._daemons[environment["NODE"]]
        return daemon.run_hook(verb) if program == _HOOK else daemon.run_verb(verb, environment)


def format_window(start_min: int, end_min: int) -> str:
    """Returns a daily maintenance window that starts and ends the given numbers of minutes from now."""
    times = (time.gmtime(time.time() + 60 * offset_min) for offset_min in (start_min, end_min))
    return "-".join(time.strftime("%H:%M", moment) for moment in times)
