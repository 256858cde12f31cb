"""An updater service that adds applications with the real `files` updater, one step at a time."""

import base64
import time
from pathlib import Path

import pytest

from souverix.node.updates import verification
from souverix.node.updates.applications import Applications
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import (
    APPLICATION_FILE,
    ApplicationSettings,
    ComponentSettings,
    UpdaterServiceSettings,
)
from souverix.node.updates.records import Release, Target, Update, write_record
from souverix.node.updates.verifier import handle_request
from souverix.trust.documents import sha256_digest
from tests.support.builders.signers import Signer
from tests.support.builders.tar_releases import application

OWNER = Signer("owner")


class Node:
    """A service whose owner allows `files`, and has one component."""

    def __init__(self, path: Path) -> None:
        self.path, self.state_dir, self.apps = path, path / "agent", path / "apps"
        self.pins_file, self.now_s = path / "node.pins.toml", 0.0
        self.start()

    def start(self, secrets_directory: str = "") -> None:
        environment = {"DIRECTORY": str(self.apps / "taken/below"), "UNIT": "own"}
        declared = UpdaterServiceSettings(
            components={"own": ComponentSettings(updater="systemd", environment=environment)},
            applications=ApplicationSettings(updaters=("files",), directory=str(self.apps), start_timeout_s=15),
            secrets_directory=secrets_directory,
        )
        self.components: dict[str, Component] = {}
        self._applications = Applications(declared, self.state_dir, self.path / "service", self.pins_file)

    def shared(self, name: str) -> Path:
        directory = self.state_dir / "components" / name
        (directory / "payloads").mkdir(parents=True, exist_ok=True)
        (directory / APPLICATION_FILE).touch()
        return directory

    def release(self, version: str, content: bytes = b"", name: str = "web") -> Target:
        content = content or application(name, version)
        digest = sha256_digest(content)
        (self.shared(name) / "payloads" / digest.removeprefix("sha256:")).write_bytes(content)
        release = Release(digest=digest, signatures=(base64.b64encode(OWNER.signature(digest)).decode(),))
        return Target(version=version, payload=digest, release=release, updater="files")

    def step(self) -> None:
        self.now_s += 10
        self._applications.refresh(self.components)
        for component in self.components.values():
            component.step()

    def follow(self, target: Target, name: str = "web") -> Update:
        write_record(self.shared(name), target)
        for _ in range(30):
            self.step()
            if self.components[name].record.update is None:
                return self.components[name].record.history[0]
        pytest.fail(str(self.components[name].record))

    def files(self) -> list[str]:
        return sorted(path.name for path in (self.apps / "web").iterdir())

    def calls(self) -> list[str]:
        file = self.apps / "calls"
        return file.read_text().splitlines() if file.exists() else []


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    made, monotonic = Node(tmp_path), time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + made.now_s)
    monkeypatch.setattr(verification, "_run_verifier", handle_request)
    return made
