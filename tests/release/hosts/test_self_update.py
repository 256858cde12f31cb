"""An agent updates itself and the relay and controller on its host, and rolls back if a version fails to start."""

import shlex
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT = Path(__file__).parents[3]
TOP, REGION, NODE = "global", "region-a", "host-1"
COMPONENTS = ("agent", "controller", "relay")

# Each new program must start, and each broken one is given time to do so.
# Leaves room for packing the releases, and for two updates of up to `DEADLINE_S` each.
pytestmark = pytest.mark.timeout(1200)

#: What an installation consists of. Other packages come from the environment of the tests.
PACKAGES = ("controller", "federation", "souverix")

#: Keeps the program in `current` running, as a service manager does. SIGUSR1 restarts it.
SUPERVISOR = """\
cd "$1"
echo $$ > supervisor
trap 'kill "$child"' USR1
trap 'kill "$child"; wait "$child"; exit' TERM
while :; do
    sh current/start &
    child=$!
    touch started
    while kill -0 "$child" 2> /dev/null; do wait "$child"; done
    sleep 0.2
done
"""
RESTART = "rm -f started; kill -USR1 $(cat supervisor); until [ -e started ]; do sleep 0.1; done"

#: How long a health check retries. Without this, a broken version would start a new Python every second.
CHECK_WAIT_S = 7

#: The updates of all components may take this long on a loaded machine.
DEADLINE_S = 240.0


class Host:
    """A machine on which an agent, a relay and the controller of a region run, all as components."""

    def __init__(self, federation: LocalFederation, directory: Path) -> None:
        self._federation = federation
        self._directory = directory
        self._state_dir = directory / "state"
        self._settings = directory / "node.toml"
        federation.install(REGION)
        config = federation.config_path(REGION, 1)
        relay = f"--node relay-1 --listen {federation.relay_address('relay-1')} --state-dir {directory}/relay-state"
        relay += f" --tls {federation.enroll(TOP, Kind.RELAY, 'relay-1')}"
        self._starts = {
            "agent": f"souverix.node.main run --config {self._settings}",
            "controller": f"controller.main run --config {config}",
            "relay": f"souverix.node.main relay {relay} --controller {federation.address(TOP)}",
        }
        checks = {
            "agent": f"souverix.node.main status --check --state-dir {self._state_dir}",
            "controller": f"controller.main health --config {config}",
            "relay": f"souverix.node.main status --check --state-dir {directory}/relay-state",
        }
        settings = f"""\
node = "{NODE}"
controllers = ["{federation.address(TOP)}"]
state_dir = "{self._state_dir}"
tls = "{federation.enroll(TOP, Kind.NODE, NODE)}"
use_updater_service = true
"""
        for component, check in checks.items():
            home = directory / component
            settings += f"""\
[components.{component}]
updater = "files"
inspect_interval_s = 5
healthy_s = 1
start_timeout_s = 40
[components.{component}.environment]
DIRECTORY = "{home}"
RESTART = "{RESTART}"
CHECK = "{sys.executable} -m {check} --wait {CHECK_WAIT_S}"
PYTHONPATH = "{home}/current"
"""
        directory.mkdir()
        self._settings.write_text(settings)

    def archive(self, component: str, version: str, *, starts: bool = True) -> Path:
        """Packs a version of a component."""
        start = self._directory / "start"
        program = f'PYTHONPATH="$PWD/current" exec {sys.executable} -m {self._starts[component]}\n'
        start.write_text(program if starts else "echo this version does not start; exit 1\n")
        path = self._directory / f"{component}-{version}.tar"
        with tarfile.open(path, "w") as packed:
            packed.add(start, "start")
            for package in PACKAGES if starts else ():
                packed.add(ROOT / package, package)
        return path

    def begin(self, component: str, version: str) -> None:
        """Installs the first version manually, and starts it."""
        home = self._directory / component
        release = home / "releases" / version
        release.mkdir(parents=True)
        subprocess.run(["tar", "-xf", self.archive(component, version), "-C", release], check=True)
        (home / "current").symlink_to(f"releases/{version}")
        self._federation.start_program(component, ["/bin/sh", "-c", SUPERVISOR, "sh", str(home)])

    def begin_updating(self) -> None:
        """Starts the updater service, which outlives the agent."""
        arguments = (str(self._settings), str(self._state_dir))
        command = [sys.executable, "-m", "souverix.node.updates", *arguments]
        self._federation.start_program("updates", command)


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, TOP, kind="region", level="regional", log="sqlite"),
    ]
    with LocalFederation(tmp_path / "federation", plans) as running:
        running.start_controller(TOP)
        running.wait_for_leader(TOP)
        yield running


def test_souverix_updates_itself_and_rolls_back(federation: LocalFederation, tmp_path: Path) -> None:
    host = Host(federation, tmp_path / "host")
    ctl = Ctl.at(federation, TOP)

    def offer(version: str, *, starts: bool) -> None:
        """Publishes a version of all components, and makes it the desired version."""
        for component in COMPONENTS:
            path = str(host.archive(component, version, starts=starts))
            name = f"{TOP}/{component}-{version.replace('.', '-')}"
            ctl("create", "payload", path)
            create = f"create artifact {name} --kind package --component {component}"
            ctl(*shlex.split(create), "--component-version", version, "--payload", path)
        wanted = [f"--version={component}={version}" for component in COMPONENTS]
        ctl("set", "desired-state", NODE, *wanted)

    def updates() -> set[tuple[str, str, str]]:
        """The updates in the node's history: component, version and state."""
        events = ctl("get", "events", NODE, "--kind", "local", "-o", "json").json.get("events", [])
        documents = [event["record"]["document"] for event in events]
        return {
            tuple(event["values"][name] for name in ("component", "version", "state"))
            for event in documents
            if event["type"].startswith(("component_updated", "update_"))
        }

    def components() -> list[dict[str, str]]:
        return list(ctl("get", "node", NODE, "-o", "json").json["node"]["actualState"]["components"])

    def versions() -> dict[str, str]:
        return {component["name"]: component["version"] for component in components()}

    for component in COMPONENTS:
        host.begin(component, "1.0")
    host.begin_updating()
    wait_until(lambda: " LIVE " in ctl.run("get", "node", NODE).out, "the agent")

    # The command completes although its agent is restarted meanwhile.
    offer("1.1", starts=True)
    with ctl.start("command", "apply-desired", NODE, "--wait", "--ttl", "10m") as command:
        try:
            assert command.wait(DEADLINE_S) == 0
        finally:
            command.kill()
    good = {(component, "1.1", "SUCCEEDED") for component in COMPONENTS}
    wait_until(lambda: good <= updates(), "the good versions")
    wait_until(lambda: versions() == dict.fromkeys(COMPONENTS, "1.1"), "the report of 1.1")

    ctl("set", "domain", TOP, "--drift-correction", "correct")
    offer("1.2", starts=False)
    bad = {(component, "1.2", "ROLLED_BACK") for component in COMPONENTS}
    wait_until(lambda: bad <= updates(), "the rollback", DEADLINE_S)
    wait_until(lambda: versions() == dict.fromkeys(COMPONENTS, "1.1"), "the report")
    wait_until(lambda: all("digest" in component for component in components()), "the digests of what runs")
    assert updates() == good | bad
