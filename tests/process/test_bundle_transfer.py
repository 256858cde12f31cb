"""The commands of the units in deploy/examples/bundle-transfer sync two real controllers through a directory."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR, DomainPlan

RECIPE = Path(__file__).resolve().parents[2] / "deploy/examples/bundle-transfer"


class Site:
    """A controller's host on which the recipe is installed."""

    def __init__(self, federation: LocalFederation, domain: str, directory: Path) -> None:
        self.ctl = Ctl.at(federation, domain)
        self.shared, self.state, self._settings = directory / "shared", directory / "state", directory / "bundles.conf"
        self.inbox = self.shared / "from/peer"
        self.inbox.mkdir(parents=True)
        self.state.mkdir()
        self._settings.write_text((RECIPE / "bundles.conf").read_text())
        context = federation.context(domain, OPERATOR)
        self.configure(
            SOUVERIX_SERVER=context.server,
            SOUVERIX_SERVER_NAME=context.server_name,
            SOUVERIX_TLS=context.tls,
            SOUVERIX_PRINCIPAL=context.principal,
            SHARED_DIR=self.shared,
            STATE_DIR=self.state,
            SETTLE_S=0,
        )

    def configure(self, **settings: object) -> None:
        with self._settings.open("a") as file:
            file.writelines(f"{name}={shlex.quote(str(value))}\n" for name, value in settings.items())

    def start(self, unit: str, code: int = 0) -> str:
        """Runs a service's command, asserts its exit code, and returns its output."""
        template, _, instance = unit.partition("@")
        [line] = re.findall("^ExecStart=(.*)", (RECIPE / f"{template}@.service").read_text(), re.MULTILINE)
        program, *arguments = shlex.split(line.replace("%i", instance))
        result = subprocess.run(
            [RECIPE / Path(program).name, *arguments],
            env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "BUNDLES_CONF": str(self._settings)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == code, result
        return result.stdout + result.stderr

    def export(self, domain: str) -> Path:
        """Runs the export service, and returns the new file."""
        return Path(self.start(f"souverix-outbox@{domain}").splitlines()[0])

    def receive(self, name: str, content: bytes) -> None:
        (self.inbox / name).write_bytes(content)

    def list_files(self, directory: str) -> set[str]:
        return {file.name for file in (self.state / directory).iterdir()}


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    plans = [TOP, DomainPlan("island", "global", log="sqlite", air_gapped=True)]
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans) as federation:
        federation.start_all()
        yield federation


@pytest.fixture
def root(federation: LocalFederation, tmp_path: Path) -> Site:
    return Site(federation, "global", tmp_path / "root")


@pytest.fixture
def island(federation: LocalFederation, tmp_path: Path) -> Site:
    return Site(federation, "island", tmp_path / "island")


def test_a_site_recovers_from_damaged_transfers_without_help(root: Site, island: Site) -> None:
    first = root.export("island")
    island.receive(first.name, first.read_bytes()[:-100])
    assert first.name in island.start("souverix-inbox@import", ExitCode.NOT_INTACT)
    assert island.list_files("rejected") == {first.name}

    lost = root.export("island")
    week_ago_s = time.time() - 7 * 86_400
    for old_file in (first, island.state / "rejected" / first.name):
        os.utime(old_file, (week_ago_s, week_ago_s))
    root.ctl("create", "policy", "global/till", "--version", "till=1.0", "--yes")
    intact = root.export("island")
    assert set(intact.parent.iterdir()) == {lost, intact}
    island.receive(lost.name, b"")
    island.receive(intact.name, intact.read_bytes())
    island.receive(".partial.svxb", b"")
    (island.inbox / "link.svxb").symlink_to(intact)

    assert f"{lost.name}: a newer bundle replaces it" in island.start("souverix-inbox@import")
    island.ctl("get", "policy", "global/till")
    assert {file.name for file in island.inbox.iterdir()} == {".partial.svxb", "link.svxb"}
    assert island.list_files("pending") == island.list_files("rejected") == set()


def test_a_reviewed_bundle_waits_unchanged_until_it_is_imported(root: Site, island: Site) -> None:
    root.ctl("create", "policy", "global/reviewed", "--version", "web=1.0", "--yes")
    bundle = root.export("island")
    island.receive(bundle.name, bundle.read_bytes())
    island.configure(SETTLE_S=3600)
    assert island.start("souverix-inbox@review") == ""
    island.configure(SETTLE_S=0)

    with (island.inbox / bundle.name).open("r+b") as sender:
        assert "policy global/reviewed created" in island.start("souverix-inbox@review")
        sender.truncate(0)
    assert "global/reviewed" not in island.ctl.run("get", "policy", "global/reviewed").out

    assert "APPLIED" in island.start("souverix-inbox@import")
    island.ctl("get", "policy", "global/reviewed")


def test_files_stay_pending_after_a_failure_that_is_not_damage(root: Site) -> None:
    misaddressed = root.export("island")
    root.receive(misaddressed.name, misaddressed.read_bytes())

    assert f"{misaddressed.name}: the bundle was exported for" in root.start("souverix-inbox@import", ExitCode.CONFLICT)
    assert root.list_files("pending") == {misaddressed.name}
