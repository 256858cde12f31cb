"""A node in a recording: the real updater service and `files` updater, driven through the agent's own classes."""

import base64
import io
import json
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import Any

import tomlkit
from google.protobuf.json_format import MessageToDict

from souverix.node.settings import load_settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.state_format import STATE_FORMAT
from souverix.node.updates.records import ComponentRecord, Release, Target, Update, read_record
from souverix.node.work.components import Components
from souverix.payloads.files import payload_file_name
from souverix.trust.documents import sha256_digest
from souverix.v1.node_pb2 import ActualState
from tests.process.released_files.recording import Recording
from tests.support.processes.starter import RunningProcess
from tools.lab.waiting import wait_until

#: Logs each start in the file `calls`. If the file `crash` contains a process ID, kills that process instead.
RESTART = (
    'if [ -e crash ]; then kill -9 "$(cat crash)"; rm crash; exit 1; fi; echo "start $(cat current/version)" >> calls'
)

#: A release that contains the file `broken` fails at once.
CHECK = "test ! -e current/broken || { echo final=yes; false; }"

#: The files of a release whose configuration is rendered from a template.
TEMPLATES = {
    "souverix.toml": 'files."app.conf" = { template = "app.j2", mode = "0640" }\n',
    "app.j2": "{{ values.password }} at {{ labels.site }}\n",
}

TIMERS = {"inspect_interval_s": 30, "start_timeout_s": 60, "healthy_s": 0.001}


def write_release(recording: Recording, name: str, version: str, files: Mapping[str, str] = {}) -> str:
    """Writes a release's payload, in which scripts are executable. Returns its digest."""
    payload = io.BytesIO()
    with tarfile.open(fileobj=payload, mode="w") as tar:
        for path, text in {"version": version, "component": name, **files}.items():
            member = tarfile.TarInfo(path)
            member.size, member.mode = len(text), 0o755 if text.startswith("#!") else 0o644
            tar.addfile(member, io.BytesIO(text.encode()))
    recording.write(f"releases/{name}-{version}.tar", payload.getvalue())
    return sha256_digest(payload.getvalue())


class Node:
    """A node whose components are installed in `opt/`."""

    def __init__(self, recording: Recording, name: str) -> None:
        self.recording = recording
        self.directory = recording / f"nodes/{name}"
        self.state_dir = self.directory / "state"
        self.settings_file = self.directory / "node.toml"
        self.secrets = NodeSecrets(self.state_dir)

    def install(self, components: Mapping[str, Mapping[str, Any]], **settings: Any) -> None:
        """Creates the node's settings and directories. `components` has the additional settings of each component."""
        self.state_dir.mkdir(mode=0o700, parents=True)
        STATE_FORMAT.mark(self.state_dir)
        settings["components"] = {}
        for name, component in components.items():
            directory = self.directory / "opt" / name
            (directory / "config").mkdir(parents=True)
            settings["components"][name] = {
                "updater": "files",
                "environment": {"DIRECTORY": str(directory), "RESTART": RESTART, "CHECK": CHECK},
                "config_directory": str(directory / "config"),
                **TIMERS,
                **component,
            }
        self.settings_file.write_text(tomlkit.dumps(settings))

    @property
    def agent(self) -> Components:
        """The view of a newly started agent."""
        settings = load_settings(self.settings_file, {})
        return Components(self.state_dir, settings.components, settings.applications.updaters)

    @contextmanager
    def run_service(self) -> Iterator[None]:
        """Runs the updater service, as systemd or the agent would."""
        command = [sys.executable, "-P", "-m", "souverix.node.updates", self.settings_file, self.state_dir]
        if not load_settings(self.settings_file, {}).use_updater_service:
            command.append("--with-agent")
        log_file = self.recording.directory.with_name(f"{self.directory.name}.log")
        with (
            log_file.open("wb") as log,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log) as process,
        ):
            self._service = RunningProcess("the updater service", process, log_file)
            try:
                yield
            finally:
                self._service.stop()

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        self._service.wait_until(lambda: bool(condition()), what)

    def build_target(self, name: str, version: str, **fields: Any) -> Target:
        """Returns the target for a recorded release, with its signed statement if it has one."""
        payload = self.recording / f"releases/{name}-{version}.tar"
        statement, digest = payload.with_suffix(".json"), sha256_digest(payload.read_bytes())
        signatures = (base64.b64encode(statement.read_bytes()).decode(),) if statement.exists() else ()
        return Target(version=version, payload=digest, release=Release(digest=digest, signatures=signatures), **fields)

    def download(self, name: str, version: str, **fields: Any) -> Target:
        """Stores a release's payload where the agent downloads it to, and returns its target."""
        target, directory = self.build_target(name, version, **fields), self.agent.payload_directory(name)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.recording / f"releases/{name}-{version}.tar").copy(directory / payload_file_name(target.payload))
        return target

    def update(self, **targets: Target) -> dict[str, Update]:
        """Sets the targets of components, and returns the finished updates."""
        for name, target in targets.items():
            self.agent.set_target(name, target)
        return {name: self.wait_for_result(name) for name in targets}

    def wait_for_result(self, name: str) -> Update:
        """Waits until a component has finished the update to its current target."""
        target = self.agent.target(name)

        def find_result() -> Update | None:
            record = self.read_record(name)
            is_idle = record.compared_with == target.key and not (record.update or record.soaking)
            return record.history[0] if is_idle and record.history else None

        self.wait_until(find_result, f"{name} has finished its update to {target.version}")
        return find_result()

    def crash_during_update(self, name: str, target: Target) -> None:
        """Kills the service after the updater has switched to the new release, and before it has restarted it."""
        crash_file = self.directory / "opt" / name / "crash"
        crash_file.write_text(str(self._service.pid))
        self.agent.set_target(name, target)
        self._service.wait_for_exit()
        wait_until(lambda: not crash_file.exists(), "the updater has exited")

    def read_log(self) -> str:
        return self._service.log()

    def read_record(self, name: str) -> ComponentRecord:
        return read_record(self.state_dir / "components" / name, ComponentRecord) or ComponentRecord()

    def read_file(self, name: str, path: str) -> str:
        """Returns a file from a component's installation."""
        return (self.directory / "opt" / name / path).read_text()

    def read_calls(self, name: str) -> list[str]:
        """Returns a component's starts, stops and hook calls since the recording."""
        return self.read_file(name, "calls").splitlines() if (self.directory / "opt" / name / "calls").exists() else []

    def forget_calls(self) -> None:
        for file in self.directory.glob("opt/*/calls"):
            file.unlink()

    def read_values(self) -> dict[str, Any]:
        """Returns the targets and records, and what the agent reports about them."""
        agent, report = self.agent, ActualState()
        agent.describe(report)
        return {
            "report": MessageToDict(report),
            "targets": {name: asdict(agent.target(name)) for name in agent.names},
            "records": {name: asdict(self.read_record(name)) for name in agent.names},
        }


def configure(target: Target, password: str) -> Target:
    """Adds the values that `TEMPLATES` reads to a target. `password` may be an encrypted secret."""
    return replace(target, config=json.dumps({"password": password}, separators=(",", ":")), labels={"site": "lyon"})
