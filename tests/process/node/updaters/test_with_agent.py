"""The agent with a built-in updater: successful, rolled back and rejected updates."""

import hashlib
import io
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.updates.component import Component
from souverix.node.updates.declaration import PAYLOADS_DIRECTORY, ComponentSettings
from souverix.node.updates.records import (
    RESTART_PREFIX,
    ComponentRecord,
    Measurement,
    Target,
    read_record,
    write_record,
)
from souverix.node.updates.states import UpdateState

# A longer pause means that there is nothing to do but the next inspection.
IDLE_S = 29.0


class Gateway:
    """A component with the updater `files`. It is healthy unless its release contains the file `broken`."""

    def __init__(self, path: Path, **environment: str) -> None:
        self.place, self.directory = path / "gateway", path / "components/gateway"
        self.place.mkdir(exist_ok=True)
        self.directory.joinpath(PAYLOADS_DIRECTORY).mkdir(parents=True, exist_ok=True)
        self.now_s = 0.0
        settings = ComponentSettings(
            updater="files",
            environment={
                "DIRECTORY": str(self.place),
                "RESTART": 'readlink "$DIRECTORY/current" > "$DIRECTORY/running"',
                "CHECK": 'if [ -e "$DIRECTORY/current/broken" ]; then echo "it is broken"; false; fi',
                **environment,
            },
            start_timeout_s=0.5,
            healthy_s=0.05,
        )
        self.component = Component("gateway", settings, path, path, monotonic_s=lambda: self.now_s)

    def store(self, *files: str) -> str:
        """Stores an archive as the agent stores a download. Returns its digest."""
        content = io.BytesIO()
        with tarfile.open(fileobj=content, mode="w") as tar:
            for name in files:
                tar.addfile(tarfile.TarInfo(name))
        return self.store_bytes(content.getvalue())

    def store_bytes(self, content: bytes) -> str:
        digest = hashlib.sha256(content).hexdigest()
        self.directory.joinpath(PAYLOADS_DIRECTORY, digest).write_bytes(content)
        return f"sha256:{digest}"

    def set_target(self, version: str, payload: str, config: str) -> tuple[UpdateState, str]:
        """Sets a target. Returns how the update ended, and why."""
        return self.update_to(Target(version=version, payload=payload, config=config))

    def update_to(self, target: Target) -> tuple[UpdateState, str]:
        """Updates to a target, and returns the outcome."""
        write_record(self.directory, target)
        while (pause_s := self.component.step()) < IDLE_S:
            self.now_s += pause_s
        last = self.record.history[0]
        assert last.target.version == target.version
        return last.state, last.reason

    @property
    def record(self) -> ComponentRecord:
        return read_record(self.directory, ComponentRecord) or ComponentRecord()

    @property
    def measured(self) -> Measurement:
        return self.record.measured or Measurement()

    @property
    def state(self) -> tuple[str, str]:
        """Returns the running version and its configuration."""
        running = self.place.joinpath("running").read_text().strip()
        return running, self.place.joinpath("config.json").read_text()


def test_updates_have_the_expected_outcomes(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    assert gateway.set_target("1.0", gateway.store("program"), '{"port":1}')[0] == UpdateState.SUCCEEDED
    assert gateway.state == ("releases/1.0", '{"port":1}')

    assert gateway.set_target("2.0", gateway.store("program", "new"), '{"port":2}')[0] == UpdateState.SUCCEEDED
    assert gateway.state == ("releases/2.0", '{"port":2}')

    state, reason = gateway.set_target("3.0", gateway.store("program", "broken"), '{"port":3}')
    assert state == UpdateState.ROLLED_BACK
    assert "it is broken" in reason
    assert gateway.state == ("releases/2.0", '{"port":2}')

    state, reason = gateway.set_target("4.0", gateway.store_bytes(b"no archive"), '{"port":4}')
    assert state == UpdateState.FAILED
    assert "the artifact is not a tar archive" in reason
    assert gateway.state == ("releases/2.0", '{"port":2}')


def test_preinstalled_release_needs_no_payload(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.place.joinpath("releases/1.0").mkdir(parents=True)
    gateway.place.joinpath("current").symlink_to("releases/1.0")
    for version in ("2.0", "2.1"):
        assert gateway.set_target(version, gateway.store(version), "{}")[0] == UpdateState.SUCCEEDED
    assert gateway.set_target("1.0", "", "{}")[0] == UpdateState.SUCCEEDED
    assert gateway.state == ("releases/1.0", "{}")


def test_a_component_restarts_once_for_each_command(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.set_target("1.0", gateway.store("program"), '{"port":1}')
    running = gateway.place / "running"
    for command in ("1", "2"):
        running.unlink()
        restart = Target(version="1.0", command=f"{RESTART_PREFIX}{command}")
        assert gateway.update_to(restart)[0] == UpdateState.SUCCEEDED
        assert gateway.state == ("releases/1.0", '{"port":1}')
        running.write_text("the same process")
        gateway.update_to(restart)
        assert running.read_text() == "the same process"


def test_failed_restart_is_not_reported_as_success(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.set_target("1.0", gateway.store("program"), '{"port":1}')
    gateway.place.joinpath("running").unlink()
    gateway.place.joinpath("running").mkdir()
    state, reason = gateway.update_to(Target(command=f"{RESTART_PREFIX}1"))
    assert state == UpdateState.STUCK
    assert "apply: " in reason


def test_corrupt_files_are_repaired(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    target = Target(version="1.0", payload=gateway.store("program"), config='{"port":1}')
    gateway.update_to(target)
    for repairs in (1, 2):
        gateway.place.joinpath("current/program").write_text("changed")
        assert gateway.update_to(target)[0] == UpdateState.SUCCEEDED
        assert len(gateway.record.history) == 1 + repairs
        assert gateway.place.joinpath("current/program").read_text() == ""
        assert gateway.measured.digest == target.payload


def test_corruption_after_a_command_is_reported_until_the_next_command(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    target = Target(version="1.0", payload=gateway.store("program"), command="1")
    gateway.update_to(target)
    gateway.place.joinpath("current/program").unlink()
    gateway.update_to(target)
    assert (gateway.measured.digest, gateway.measured.damage) == ("", "program is missing")
    gateway.update_to(replace(target, command="2"))
    assert (gateway.measured.digest, gateway.measured.damage) == (target.payload, "")


def test_new_content_for_the_same_version_is_installed_or_rolled_back(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    second = gateway.store("program", "second")
    gateway.set_target("1.0", gateway.store("program"), "{}")
    assert gateway.set_target("1.0", second, "{}")[0] == UpdateState.SUCCEEDED
    assert gateway.measured.digest == second
    assert gateway.set_target("1.0", gateway.store("broken"), "{}")[0] == UpdateState.ROLLED_BACK
    assert gateway.measured.digest == second


def test_corrupt_release_remains_a_rollback_target(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    gateway.set_target("1.0", gateway.store("program"), "{}")
    gateway.place.joinpath("current/program").unlink()
    assert gateway.set_target("2.0", gateway.store("broken"), "{}")[0] == UpdateState.ROLLED_BACK


@pytest.mark.parametrize("is_intact", [True, False])
def test_a_release_without_a_file_list_does_not_restart(tmp_path: Path, *, is_intact: bool) -> None:
    gateway = Gateway(tmp_path)
    target = Target(version="1.0", payload=gateway.store("program"))
    gateway.update_to(target)
    shutil.rmtree(gateway.place / ".lists")
    gateway.place.joinpath("running").unlink()
    if not is_intact:
        gateway.place.joinpath("current/program").write_text("changed")

    gateway.update_to(target)

    assert not gateway.place.joinpath("running").exists()
    assert (gateway.measured.digest, gateway.measured.damage) == (target.payload * is_intact, "")
    gateway.update_to(replace(target, repair="1"))
    assert gateway.place.joinpath("running").exists() != is_intact
    assert gateway.measured.digest == target.payload


@pytest.mark.parametrize("is_adopted", [True, False])
def test_existing_component_can_modify_its_release_until_writable_paths_are_set(
    tmp_path: Path, *, is_adopted: bool
) -> None:
    restart = 'echo started >> "$DIRECTORY/current/log"'
    gateway = Gateway(tmp_path)
    first = Target(version="1.0", payload=gateway.store("program", "log"))
    gateway.update_to(first)
    shutil.rmtree(gateway.place / ".lists")
    gateway = Gateway(tmp_path, RESTART=restart)
    if is_adopted:
        gateway.update_to(first)
        gateway.place.joinpath("current/log").write_text("a line")
        gateway.update_to(first)
        assert len(gateway.record.history) == 1

    second = Target(version="2.0", payload=gateway.store("program", "log", "new"))
    assert gateway.update_to(second)[0] == UpdateState.SUCCEEDED
    assert (len(gateway.record.history), gateway.measured.digest) == (2, "")

    gateway = Gateway(tmp_path, RESTART=restart, MUTABLE="log")
    gateway.update_to(second)
    assert (len(gateway.record.history), gateway.measured.digest) == (3, second.payload)
