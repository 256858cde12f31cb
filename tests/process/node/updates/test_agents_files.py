"""The agent cannot use files in its directory to make the privileged updater service access other paths."""

import hashlib
import json
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from souverix.node.host.secure_erase import erase
from souverix.node.updates.records import ComponentRecord, Target, read_record, write_record
from tools.lab.waiting import wait_until

CONTENT = b"the content of version 2"
DIGEST = hashlib.sha256(CONTENT).hexdigest()

#: While it stages, the agent replaces the content that was checked.
UPDATER = """\
#!/bin/sh
case "$1" in
inspect) echo "version=$(cat "$HOME_DIR/version" 2>/dev/null)"; : >"$SOUVERIX_DIR/inspected" ;;
stage) ln -sf "$OUTSIDE/kept" "$FETCHED"; cat "${SOUVERIX_PAYLOAD:-/dev/null}" >"$HOME_DIR/staged" ;;
apply) echo "$SOUVERIX_VERSION" >"$HOME_DIR/version" ;;
esac
"""


class Host:
    """A state directory, a directory outside of it, and the service with one component."""

    def __init__(self, path: Path) -> None:
        self.path, self.state, self.outside = path, path / "state", path / "outside"
        self.component = self.state / "components/program"
        self.fetched = self.component / "payloads" / DIGEST
        self.fetched.parent.mkdir(parents=True)
        self.outside.mkdir()
        (self.outside / "kept").write_text("marker")
        (self.outside / DIGEST).write_text("marker")
        updater = path / "updater"
        updater.write_text(UPDATER)
        updater.chmod(0o755)
        (path / "node.toml").write_text(
            f"[components.program]\nupdater = '{updater}'\nhealthy_s = 0.01\n"
            f"environment = {{ HOME_DIR = '{path}', OUTSIDE = '{self.outside}', FETCHED = '{self.fetched}' }}\n"
        )
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [sys.executable, "-P", "-m", "souverix.node.updates", "node.toml", "state"]
        with (self.path / "log").open("wb") as log:
            self.process = subprocess.Popen(command, cwd=self.path, stderr=log)

    def run_until_it_has_acted(self) -> None:
        """Waits until the service has either acted on the component's target or rejected it."""
        self.start()
        signs = (
            "Error",
            "disk_write_failed",
            '"reason": "the artifact',
            '"reason": "failed to read the artifact',
            '"reason": "failed to copy the artifact',
            '"update": null',
        )
        wait_until(lambda: any(sign in self.log + self.record_text for sign in signs), "the service has acted")

    @property
    def log(self) -> str:
        return (self.path / "log").read_text()

    @property
    def record_text(self) -> str:
        file = self.component / "record.json"
        return file.read_text() if file.exists() else ""

    @property
    def record(self) -> ComponentRecord:
        return read_record(self.component, ComponentRecord) or ComponentRecord()

    def is_untouched(self) -> bool:
        found = {path.name: path.is_file() and path.read_text() for path in self.outside.iterdir()}
        return found == {"kept": "marker", DIGEST: "marker"}


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    if host.process is not None:
        host.process.kill()
        host.process.wait()


@pytest.mark.parametrize(
    ("link", "to"),
    [
        ("components/lock", "kept"),
        ("components/lock", "new"),
        ("components", "."),
        ("components/program", "."),
        ("components/program/files", "."),
        ("components/program/payloads", "."),
    ],
)
def test_symlink_cannot_modify_files_outside_the_agent_directory(host: Host, link: str, to: str) -> None:
    write_record(host.component, Target(version="2", payload=f"sha256:{DIGEST}"))
    erase(host.state / link)
    (host.state / link).symlink_to(host.outside / to)
    host.run_until_it_has_acted()
    assert host.is_untouched()


def test_a_path_in_place_of_a_digest_deletes_nothing(host: Host) -> None:
    target = {"version": "2", "payload": f"sha256:{host.outside}/kept"}
    (host.component / "target.json").write_text(json.dumps(target))
    host.run_until_it_has_acted()
    assert host.is_untouched()
    assert (host.component / "target.damaged").exists()


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_files_outside_the_agent_directory_are_not_read(host: Host, link: Callable[[Path, Path], None]) -> None:
    write_record(host.outside, Target(version="only root may know this"))
    link(host.outside / "target.json", host.component / "target.json")
    host.run_until_it_has_acted()
    assert "only root may know this" not in host.record_text + host.log


def test_updater_receives_the_verified_content(host: Host) -> None:
    host.fetched.write_bytes(CONTENT)
    write_record(host.component, Target(version="2", payload=f"sha256:{DIGEST}"))
    host.start()
    wait_until(lambda: host.record.history, "the service has acted")
    assert (host.path / "staged").read_bytes() == CONTENT
    work = host.path / "state-updates"
    assert stat.S_IMODE(work.stat().st_mode) == 0o700
    wait_until(lambda: not list(work.rglob(DIGEST)), "the service has acted")


def test_wipe_deletes_the_configuration_passed_to_the_updater(host: Host) -> None:
    write_record(host.component, Target(version="2", config='{"password":"x"}'))
    host.start()
    wait_until(lambda: '"VERIFYING"' in host.record_text, "the service has acted")
    assert list(host.path.rglob("config.json"))
    (host.state / "components").rename(host.path / "erased")
    wait_until(lambda: not (host.path / "state-updates/components/program").exists(), "the service has acted")
    assert not list(host.path.rglob("config.json"))


def test_service_adopts_updater_files_written_under_the_agent(host: Host) -> None:
    earlier, now = host.component / "files", host.path / "state-updates/components/program/files"
    (earlier / "releases/1").mkdir(parents=True)
    (earlier / "releases/1/program").write_text("one")
    (earlier / "releases/1/program").chmod(0o4750)
    (earlier / "current").symlink_to("releases/1")
    (earlier / "absolute").symlink_to(host.outside)
    (earlier / "upwards").symlink_to("../../../../outside")
    os.link(host.outside / "kept", earlier / "hard")
    os.mkfifo(earlier / "pipe")
    host.run_until_it_has_acted()
    assert (now / "current/program").read_text() == "one"
    assert stat.S_IMODE((now / "current/program").stat().st_mode) == 0o750
    assert {path.name for path in now.iterdir()} == {"current", "releases", "inspected"}
    assert (earlier / "current/program").exists()  # A running component may use it.


def test_service_rejects_an_unversioned_state_directory(host: Host) -> None:
    (host.state / "agent.db").touch()
    before = set(host.state.rglob("*"))
    host.start()
    wait_until(lambda: "no file named 'format'" in host.log, "the refusal")
    assert "Traceback" not in host.log
    assert set(host.state.rglob("*")) == before


def test_the_agent_cannot_give_files_to_an_updater_later(host: Host) -> None:
    (host.path / "state-updates/components").mkdir(parents=True)
    (host.component / "files").mkdir()
    (host.component / "files/planted").touch()
    host.run_until_it_has_acted()
    assert not list((host.path / "state-updates").rglob("planted"))


def test_switching_to_the_service_does_not_restart_a_configured_container(host: Host) -> None:
    """`podman`, `apt` and `rauc` keep the active configuration in their own directory."""
    podman = host.path / "podman"
    podman.write_text(
        f'#!/bin/sh\necho "$1" >>{host.path}/calls\n'
        'case "$*" in *Status*) echo running ;; *RestartCount*) echo 0 ;; *) echo 1 ;; esac\n'
    )
    podman.chmod(0o755)
    (host.path / "node.toml").write_text(
        "[components.program]\nupdater = 'podman'\n"
        f"environment = {{ NAME = 'n', IMAGE = 'i', PATH = '{host.path}:/usr/bin:/bin' }}\n"
    )
    (host.component / "files").mkdir()
    (host.component / "files/config.json").write_text('{"port":1}')
    write_record(host.component, Target(version="1", config='{"port":1}'))
    host.start()
    wait_until(lambda: host.record.measured, "the service has acted")
    assert host.record.measured is not None
    assert (host.record.update, host.record.measured.config) == (None, '{"port":1}')
    assert "run" not in (host.path / "calls").read_text()
